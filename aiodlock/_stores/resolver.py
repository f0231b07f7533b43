"""Host name resolution for backends that fail over between servers.

One host name can cover several servers, as a Kubernetes headless service does. asyncio stops at the
first address that accepts a TCP connection, even if that server is frozen, so the backends resolve
names themselves and treat each address as a separate server.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from .urls import Endpoint


class Address(NamedTuple):
    """One address of a URL's endpoint. Connect to `ip`, but verify TLS against `endpoint.host`."""

    endpoint: Endpoint
    ip: str = ""
    """Empty until the host name has been resolved."""

    def __str__(self) -> str:
        suffix = "" if self.ip in ("", self.endpoint.host) else f" ({self.ip})"
        return f"{self.endpoint}{suffix}"


async def resolve(endpoint: Endpoint) -> list[Address]:
    """Return the endpoint's addresses, in the resolver's order. The caller limits the time.

    Raises:
        OSError: The host name could not be resolved.
    """
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(endpoint.host)
        return [Address(endpoint, endpoint.host)]
    records = await asyncio.get_running_loop().getaddrinfo(*endpoint, type=socket.SOCK_STREAM)
    if not records:
        raise OSError("the host name has no addresses")
    # Numeric formatting does no I/O, and keeps the scope of a link-local IPv6 address.
    flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    ips = dict.fromkeys(socket.getnameinfo(record[4], flags)[0] for record in records)
    return [Address(endpoint, ip) for ip in ips]


class AddressRotation:
    """The known addresses of a cluster, in the order in which to try them.

    A host name is resolved only when its turn comes, so a slow or failing lookup counts as the
    failure of one server.
    """

    def __init__(self, endpoints: Iterable[Endpoint]) -> None:
        self._addresses = deque(map(Address, dict.fromkeys(endpoints)))

    def __len__(self) -> int:
        return len(self._addresses)

    @property
    def current(self) -> Address:
        """The address in use, or the next one to try."""
        return self._addresses[0]

    def skip(self, address: Address) -> None:
        """Move on from a failed address, unless another caller already has."""
        if address == self.current:
            self._addresses.rotate(-1)

    async def refresh(self) -> Address:
        """Resolve the current host name again, and return the address to connect to.

        Addresses that still exist keep their order, so a failed one stays at the back.

        Raises:
            OSError: The host name could not be resolved.
        """
        endpoint = self.current.endpoint
        found = await resolve(endpoint)
        addresses = list(self._addresses)
        index = [address.endpoint for address in addresses].index(endpoint) + 1
        addresses[index:index] = [address for address in found if address not in addresses]
        self._addresses = deque(a for a in addresses if a.endpoint != endpoint or a in found)
        return next(address for address in self._addresses if address in found)
