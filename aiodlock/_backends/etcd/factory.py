"""From an `etcd://` or `etcds://` URL to a store."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Final

from ..._core.backend import Opener
from ..urls import Url, read_url
from .backend import EtcdStore
from .connection import Gateway

_EXAMPLE: Final = "etcd://user:password@a:2379,b:2379,c:2379"
_FILES: Final = ("cacert", "cert", "key")  # As etcdctl calls them.


class Etcd(Opener):
    """The members of one cluster."""

    lacks: Mapping[str, str] = {
        ability: f"on etcd there is no {what}: use lock(), all(), election() or run(), or Redis"
        for ability, what in {
            "reader": "read-write lock",
            "writer": "read-write lock",
            "semaphore": "semaphore",
            "ticket": "hand_over() or adopt()",
            "once": "once()",
        }.items()
    }

    def __init__(self, url: Url) -> None:
        self._url = url
        self._tls = _tls(url.options) if url.scheme == "etcds" else None

    @property
    def address(self) -> str:
        return self._url.address

    def open(self, *, prefix: str, client_id: str, request_timeout: float) -> EtcdStore:
        return EtcdStore(Gateway(self._url, self._tls, request_timeout), prefix, request_timeout)


def of_url(url: str) -> Etcd:
    """The cluster that *url* names; nothing is connected yet."""
    read = read_url(url, port=2379, example=_EXAMPLE, options=_FILES)
    if read.path:
        raise ValueError(f"url must look like {_EXAMPLE}, without a path; keys begin with `prefix`")
    if read.options and read.scheme != "etcds":
        raise ValueError("cacert, cert and key are for TLS: begin the URL with etcds://")
    return Etcd(read)


def _tls(files: Mapping[str, str]) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=files.get("cacert"))
        if files.keys() & {"cert", "key"}:
            # Without a password OpenSSL would ask at the terminal for that of an encrypted key.
            context.load_cert_chain(files.get("cert", ""), files.get("key"), password="")
    except OSError as error:
        raise ValueError(
            "cacert, cert and key in the URL must be paths of PEM files, the key not encrypted and "
            f"given with its cert: {error.strerror}"
        ) from None
    return context
