"""What the worlds of the contract share whose store is opened by a URL, and is not Redis."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Protocol

from aiodlock import Lock, LockClient
from tests.support.proxy import ChaosProxy

LOCK_ONLY_EXCLUSIONS: Final = dict.fromkeys(
    ["ticket_transfers_lease_to_other_client", "once_shares_result_with_all_callers"],
    "it has neither tickets nor kept results, and refuses both with a sentence",
)
"""Why rules do not apply."""


class UrlHarness(AsyncExitStack, ABC):
    """The clients of a `World`, closed at the end of its `async with`; a subclass looks inside.

    Each client has a proxy of its own, so that its connections can be cut on any server.
    """

    expiry_granularity_s = 0.0
    request_patterns: ClassVar[Mapping[str, bytes]]
    """For "acquire", "extend" and "release": bytes by which the proxy knows that request."""

    def __init__(self, port: int) -> None:
        super().__init__()
        self.port = port
        self.client_defaults: dict[str, Any] = {}
        self._proxies: list[ChaosProxy] = []

    @abstractmethod
    def url_for_port(self, port: int) -> str:
        """The URL of the store, if it listened on that port of 127.0.0.1."""

    async def new_client(self, **options: Any) -> LockClient:
        return (await self.new_proxied_client(**options))[0]

    async def new_proxied_client(self, **options: Any) -> tuple[LockClient, ProxyFaults]:
        proxy = await self.enter_async_context(ChaosProxy(self.port, is_resp=False))
        self._proxies.append(proxy)
        locks = LockClient.from_url(self.url_for_port(proxy.port), **self.client_defaults | options)
        return await self.enter_async_context(locks), ProxyFaults(proxy, self.request_patterns)

    async def drop_connections(self) -> None:
        for proxy in self._proxies:
            proxy.kill_connections()


@dataclass
class ProxyFaults:
    """The `Network` of a client that has one server."""

    proxy: ChaosProxy
    request_patterns: Mapping[str, bytes]

    def drop_replies(self, call: str) -> Callable[[], int]:
        fault = self.proxy.drop_replies(matching=self.request_patterns[call], close=True)
        return lambda: fault.hits

    def black_hole(self) -> None:
        self.proxy.black_hole()

    def heal(self) -> None:
        self.proxy.heal()


class NetworkFaults(Protocol):
    """The ways from one client to all of its servers, disturbed together."""

    def drop_replies(self, call: str) -> Callable[[], int]:
        """Lose the next reply to "acquire", "extend" or "release"; how many were can be asked."""

    def black_hole(self) -> None: ...

    def heal(self) -> None: ...


class BackendHarness(Protocol):
    """An empty store: clients on it, and what somebody with all rights sees and does there."""

    @property
    def label(self) -> str:
        """What it is called in reports."""

    @property
    def expiry_granularity_s(self) -> float:
        """How much later than asked, at most, the server ends what nobody renews. Never sooner."""

    async def new_client(self, **options: Any) -> LockClient:
        """A client with those options, entered; closed when the world ends."""

    async def new_proxied_client(self) -> tuple[LockClient, NetworkFaults]:
        """A client whose ways to the servers can be disturbed."""

    async def drop_connections(self) -> None:
        """Every server drops every client."""

    async def get_value(self, name: str) -> str | None:
        """What holds *name*; of a lease that is its `value_of`."""

    async def get_ttl_s(self, name: str) -> float:
        """For how long it will hold it at least."""

    async def get_all_ttls_s(self) -> list[float]:
        """Seconds left of everything that stands there, whatever it is for."""

    async def leftovers(self, *, ignore_tombstones: bool = False) -> list[str]:
        """What should not be there when nobody holds or waits."""

    async def set_value(self, name: str, value: str) -> None:
        """Have another's value hold *name*, behind its holder's back."""

    async def delete(self, name: str) -> None:
        """Free *name* behind its holder's back."""

    async def delete_fencing_counter(self, name: str) -> None:
        """Forget the last fencing token of *name*."""

    async def set_clock_back(self, name: str) -> None:
        """What that does to *name*, which is held: it is so for an hour longer."""


class SharedLockClient:
    """A client whose locks are of one kind; else as it is."""

    def __init__(self, client: LockClient, make: Callable[..., Lock]) -> None:
        self._client = client
        self._make = make

    def lock(self, name: str, **options: Any) -> Lock:
        return self._make(self._client, name, **options)

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._client, attribute)
