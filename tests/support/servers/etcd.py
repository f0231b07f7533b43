"""Real etcd for tests: one member, or a cluster; and the world of the contract on it."""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, ClassVar, Self

from aiodlock.testing import LockServer
from tests.contract.harness import UrlWorld
from tests.support.internals import Plan, _free_port, examined

LOCAL = "http://127.0.0.1"


class EtcdServer(LockServer):
    """The `etcd` on the PATH, with more of its options. Its data outlives `restart`."""

    def __init__(self, *options: str) -> None:
        super().__init__(*options)
        self.peer_port = 0

    @property
    def url(self) -> str:
        return f"etcd://127.0.0.1:{self.port}"

    async def ask(self, call: str, token: str = "", /, **body: Any) -> Any:
        """By a client that has nothing of ours."""

        def ask() -> Any:
            with closing(HTTPConnection("127.0.0.1", self.port, timeout=30)) as http:
                headers = {"Authorization": token} if token else {}
                http.request("POST", f"/v3/{call}", json.dumps(body), headers)
                return json.load(http.getresponse())

        said = await asyncio.to_thread(ask)
        assert "header" in said, said
        return said

    async def is_leader(self) -> bool:
        status = await self.ask("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])

    def _command(self, working_dir: Path) -> list[str]:
        if not (program := shutil.which("etcd")):
            raise RuntimeError(
                "no etcd on the PATH: apt-get install etcd-server, or brew install etcd"
            )
        client, peer = f"{LOCAL}:{self.port}", f"{LOCAL}:{self.peer_port or _free_port()}"
        return [
            *(program, f"--data-dir={working_dir}/data", f"--initial-cluster=default={peer}"),
            *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            "--bcrypt-cost=4",
        ]

    def _is_ready(self) -> bool:
        if self.peer_port:  # It serves only when others have started too.
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0
        return "ready to serve client requests" in self._log_path.read_text()


@contextmanager
def cluster() -> Iterator[list[EtcdServer]]:
    """Three members; they answer once they have a leader."""
    ports = [_free_port() for _ in range(3)]
    everybody = ",".join(f"{port}={LOCAL}:{port}" for port in ports)
    members = [EtcdServer(f"--name={port}", f"--initial-cluster={everybody}") for port in ports]
    with ExitStack() as stack:
        for member, port in zip(members, ports, strict=True):
            member.peer_port = port
            stack.enter_context(member)
        yield members


def url_of(*members: EtcdServer) -> str:
    return "etcd://" + ",".join(f"127.0.0.1:{member.port}" for member in members)


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def keys_of(name: str | None) -> dict[str, str]:
    """The range of those of *name*, or of all."""
    if name is None:
        return {"key": b64("\0"), "range_end": b64("\0")}
    path = "aiodlock:" + name.replace("%", "%25").replace("/", "%2F")
    return {"key": b64(f"{path}/"), "range_end": b64(f"{path}0")}


class EtcdWorld(UrlWorld):
    """Empty when it is entered."""

    label = "etcd"
    grain_s = 2.0
    calls: ClassVar[Mapping[str, bytes]] = {
        "acquire": b"request_put",
        "extend": b"lease/keepalive",
        "release": b"kv/deleterange",
    }

    def __init__(self, server: EtcdServer) -> None:
        super().__init__(server.port)
        self.ask = server.ask

    async def __aenter__(self) -> Self:
        await self.ask("kv/deleterange", **keys_of(None))
        return self

    def url_at(self, port: int) -> str:
        return f"etcd://127.0.0.1:{port}"

    async def keys(self, name: str | None = None) -> list[Any]:
        """The oldest first."""
        found = (await self.ask("kv/range", **keys_of(name))).get("kvs", [])
        return sorted(found, key=lambda kv: int(kv["create_revision"]))

    async def value(self, name: str) -> str | None:
        for kv in await self.keys(name):
            token = b64decode(kv["key"]).decode().rpartition("/")[2]
            return f"{token}/{kv['create_revision']}" if "value" in kv else token
        return None

    async def life_s(self, name: str) -> float:
        """It is told rounded down, so it is exact at the moment in which it falls."""
        first = (await self.keys(name))[0]
        told = await self.seconds(first)
        while told > 1 and await self.seconds(first) == told:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        return told

    async def seconds(self, kv: Any) -> int:
        """What is left of a key, rounded down."""
        return int((await self.ask("lease/timetolive", ID=kv["lease"])).get("TTL", 0))

    async def lives_s(self) -> list[float]:
        return [await self.seconds(kv) for kv in await self.keys()]

    async def left(self, *, ignoring_tombstones: bool = False) -> list[str]:
        return [b64decode(kv["key"]).decode() for kv in await self.keys()]

    async def put(self, name: str, value: str) -> None:
        old = [{"request_delete_range": {"key": kv["key"]}} for kv in await self.keys(name)]
        life = await self.ask("lease/grant", TTL=30)
        put = {"key": b64(f"aiodlock:{name}/{value}"), "lease": life["ID"]}
        await self.ask("kv/txn", success=[*old, {"request_put": put}])

    async def delete(self, name: str) -> None:
        await self.ask("kv/deleterange", key=(await self.keys(name))[0]["key"])

    async def lose_counter(self, name: str) -> None:
        """The most that etcd forgets: all its history."""
        now = await self.ask("kv/range", **keys_of(name))
        await self.ask("kv/compaction", revision=now["header"]["revision"])

    async def set_clock_back(self, name: str) -> None:
        life = await self.ask("lease/grant", TTL=3600)
        key = (await self.keys(name))[0]["key"]
        await self.ask("kv/put", key=key, lease=life["ID"], ignore_value=True)


async def kinds_at(url: str, ttl: float = 30) -> set[str]:
    """What the doctor finds."""
    found, _ = await examined([url], Plan(ttl=ttl))
    return {finding.kind.id for finding in found}
