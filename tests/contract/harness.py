"""What the worlds of the contract share whose store is opened by a URL, and is not Redis."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from aiodlock import LockClient
from tests.support.proxy import ChaosProxy

LOCK_ONLY_EXCLUSIONS: Final = dict.fromkeys(
    ["a_lease_goes_on_with_its_ticket", "one_run_serves_all_who_call"],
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
