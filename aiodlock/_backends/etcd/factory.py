"""Create an etcd backend from an `etcd://` or `etcds://` URL."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Final

from ..._core.backend import GUARD_UNSUPPORTED_REASON, BackendFactory, Feature
from ..urls import ParsedUrl, parse_url
from .backend import EtcdBackend
from .connection import EtcdGateway

_EXAMPLE_URL: Final = "etcd://user:password@a:2379,b:2379,c:2379"
_TLS_OPTIONS: Final = ("cacert", "cert", "key")  # Named after the options of etcdctl.
_UNSUPPORTED_REASON: Final = "it is not implemented for etcd; use Redis or PostgreSQL"


class EtcdFactory(BackendFactory):
    """Creates backends for one etcd cluster."""

    unsupported: Mapping[Feature, str] = {
        Feature.READ_WRITE: _UNSUPPORTED_REASON,
        Feature.SEMAPHORE: _UNSUPPORTED_REASON,
        Feature.HAND_OVER: _UNSUPPORTED_REASON,
        Feature.ONCE: _UNSUPPORTED_REASON,
        Feature.GUARD: GUARD_UNSUPPORTED_REASON,
    }

    def __init__(self, url: ParsedUrl) -> None:
        self._url = url
        self._tls = _create_tls_context(url.options) if url.scheme == "etcds" else None

    @property
    def address(self) -> str:
        return self._url.address

    def create_backend(self, *, prefix: str, client_id: str, request_timeout: float) -> EtcdBackend:
        return EtcdBackend(
            EtcdGateway(self._url, self._tls, request_timeout), prefix, request_timeout
        )


def from_url(url: str) -> EtcdFactory:
    """Return a factory for the cluster at `url`. Does not connect."""
    parsed = parse_url(url, default_port=2379, example=_EXAMPLE_URL, allowed_options=_TLS_OPTIONS)
    if parsed.path:
        raise ValueError(
            f"The URL must look like {_EXAMPLE_URL}, without a path. To set a key prefix, use the "
            "'prefix' argument."
        )
    if parsed.options and parsed.scheme != "etcds":
        raise ValueError(
            "The 'cacert', 'cert' and 'key' parameters require TLS; use an etcds:// URL"
        )
    return EtcdFactory(parsed)


def _create_tls_context(files: Mapping[str, str]) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=files.get("cacert"))
        if files.keys() & {"cert", "key"}:
            # Without `password`, OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(files.get("cert", ""), files.get("key"), password="")
    except OSError as error:
        raise ValueError(
            f"Cannot load the TLS files: {error.strerror}. The 'cacert', 'cert' and 'key' URL "
            "parameters must be paths to PEM files. The private key must not be encrypted, and "
            "'key' can only be used together with 'cert'."
        ) from None
    return context
