"""ZooKeeper as a world of the contract: each has a path of its own."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from typing import ClassVar
from urllib.parse import quote

from tests.contract.harness import UrlWorld
from tests.support.internals import ZooKeeperSession, read_url
from tests.support.internals import _zk_wire as wire
from tests.support.servers.zookeeper import ZooKeeperServer


class ZooKeeperWorld(UrlWorld):
    label = "ZooKeeper"
    # How each request ends.
    calls: ClassVar[Mapping[str, bytes]] = {
        "acquire": wire.pack("anyone", wire.EPHEMERAL_SEQUENTIAL),
        "extend": b"\0" * 4 + b"\xff" * 4,
        "release": b"\xff" * 4,
    }

    def __init__(self, server: ZooKeeperServer) -> None:
        super().__init__(server.port)
        self.server = server
        self.path = f"/worlds/{secrets.token_hex(4)}"
        self.url = self.url_at(server.port)
        self._admin = ZooKeeperSession(read_url(self.url, port=0, example=""), None, 30, 30)
        self.push_async_callback(self._admin.aclose)

    def url_at(self, port: int) -> str:
        return f"zookeeper://127.0.0.1:{port}{self.path}"

    async def ask(self, request: bytes) -> wire.Reply | None:
        return await (await self._admin.connection()).ask(request)

    async def children(self, path: str) -> list[str]:
        """Their paths, in the order of their numbers."""
        reply = await self.ask(wire.children(path))
        return [
            f"{path}/{name}"
            for name in sorted(reply.texts() if reply else (), key=lambda name: name[-10:])
        ]

    def path_of(self, name: str) -> str:
        return f"{self.path}/aiodlock:{{{quote(name, safe=':')}}}"

    async def value(self, name: str) -> str | None:
        for path in await self.children(self.path_of(name)):
            if reply := await self.ask(wire.exists(path)):
                token = path.rpartition("/")[2].partition("|")[0]
                return f"{token}/{reply.birth().czxid}" if ":" in token else token
        return None

    async def life_s(self, name: str) -> float:
        return await self._life_s((await self.children(self.path_of(name)))[0])

    async def lives_s(self) -> list[float]:
        return [await self._life_s(path) for path in await self.left()]

    async def _life_s(self, path: str) -> float:
        """The time-out of the session that owns it, by the server's word."""
        reply = await self.ask(wire.exists(path))
        assert reply is not None
        owner = int.from_bytes(reply.take(52)[44:])
        (timeout_ms,) = re.findall(rf"sid={owner:#x},.*?,to=(\d+)", self.server.says("cons"))
        return int(timeout_ms) / 1000

    async def left(self, *, ignoring_tombstones: bool = False) -> list[str]:
        return [
            node for name in await self.children(self.path) for node in await self.children(name)
        ]

    async def put(self, name: str, value: str) -> None:
        before = await self.children(self.path_of(name))
        for path in ("/worlds", self.path, self.path_of(name)):
            await self.ask(wire.create(path, wire.PERSISTENT, is_private=False))
        path = f"{self.path_of(name)}/{value}|30000|1|"
        assert await self.ask(wire.create(path, wire.EPHEMERAL_SEQUENTIAL, is_private=False))
        if before:
            await self.delete(name)

    async def delete(self, name: str) -> None:
        assert await self.ask(wire.delete((await self.children(self.path_of(name)))[0]))

    async def lose_counter(self, name: str) -> None:
        """The numbers of the nodes begin anew."""
        await self.ask(wire.delete(self.path_of(name)))
        assert not await self.ask(wire.exists(self.path_of(name)))

    async def set_clock_back(self, name: str) -> None:
        raise AssertionError("sessions do not go by the wall clock")
