"""What only ZooKeeper has, on one server: sessions, nodes that must not be forgotten, users."""

from __future__ import annotations

import asyncio
import itertools
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trustme

from aiodlock import (
    Backoff,
    Lease,
    LeaseLostError,
    LockClient,
    LostReason,
    NotAllowedError,
    ServerUnreachable,
)
from aiodlock.testing import server_away
from tests.backends.zookeeper.harness import ZooKeeperWorld as World
from tests.contract.cases import TTL_S, are_free, two, value_of, waiters
from tests.support.cli_runner import Operator, waiting
from tests.support.dns import fake_dns, frozen_server
from tests.support.internals import NoAnswer, _free_port, _zk_place, _zk_store
from tests.support.internals import _zk_wire as wire
from tests.support.polling import HANG_LIMIT_S, until
from tests.support.processes.base import Program, run_python
from tests.support.proxy import ChaosProxy, Fault
from tests.support.servers.zookeeper import ZooKeeperServer

pytestmark = pytest.mark.deep


@pytest.fixture(scope="module")
def zookeeper() -> Iterator[ZooKeeperServer]:
    with ZooKeeperServer() as server:
        yield server


@pytest.fixture
async def world(zookeeper: ZooKeeperServer) -> AsyncIterator[World]:
    async with World(zookeeper) as world:
        world.client_defaults["request_timeout"] = 30
        yield world


async def cycle(locks: LockClient, name: str = "a", **options: Any) -> int:
    async with locks.lock(name, **options) as lease:
        return lease.fencing_token


async def disconnect_after(fault: Fault, proxy: ChaosProxy) -> None:
    await fault.used.wait()
    proxy.kill_connections()


def block(seconds: float) -> None:
    """As a call that does not await."""
    time.sleep(seconds)


# Time.


async def test_ttl_that_is_too_long_is_refused_with_the_longest(world: World) -> None:
    locks, way = await world.behind_proxies()
    for ttl in (1e12, 30.001, 60):
        with pytest.raises(NotAllowedError, match="longest ttl that it grants is 30 s") as error:
            await cycle(locks, ttl=ttl)
        assert error.value.name == "a"
    await cycle(locks, ttl=30)
    assert way.proxy.connections == 1


async def test_extension_neither_shortens_nor_goes_beyond_the_session(world: World) -> None:
    locks, started = await world.new(), time.monotonic()
    async with locks.lock("a", ttl=10, auto_extend=False) as lease:
        assert await lease.extend(0.01) > 0.01
        with pytest.raises(NotAllowedError, match="10 s at most"):
            await lease.extend(60)
        assert 9.8 - (time.monotonic() - started) < lease.remaining <= 10 < await world.life_s("a")


@pytest.mark.parametrize("options", [{"auto_extend": False}, {"max_hold": 2 * TTL_S}])
async def test_lease_that_is_over_by_our_clock_loses_its_node(world: World, options: Any) -> None:
    """Although nobody releases it, and its session goes on."""
    ours, others = await two(world)
    lease = await ours.lock("a", ttl=TTL_S, **options).acquire()
    async with others.lock("a").acquire(wait_timeout=30):
        assert not lease.is_held


async def test_session_of_each_ttl_is_closed_when_it_is_idle(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its containers go, too; one with a lease stays."""
    monkeypatch.setattr(_zk_store, "_SWEEP_S", 0.1)
    monkeypatch.setattr(_zk_store, "_IDLE_S", 600)
    locks, way = await world.behind_proxies()
    async with locks.lock("kept") as lease:
        for ttl in (9.5, 10, 20):
            await cycle(locks, ttl=ttl)
        assert way.proxy.open_connections == 3
        monkeypatch.setattr(_zk_store, "_IDLE_S", 0.3)
        await until(lambda: way.proxy.open_connections == 1)
        assert await world.children(world.path) == [world.path_of("kept")]
        assert await lease.extend() > 20
        await cycle(locks, ttl=10)
    await locks.aclose()
    assert await world.children(world.path) == []


async def test_blocked_loop_loses_its_name_while_it_is_blocked(world: World) -> None:
    async with LockClient.from_url(world.url, ttl=2) as locks:
        lease = await locks.lock("a").acquire()
        assert lease.owner_token in world.server.says("dump")
        end = time.monotonic() + HANG_LIMIT_S
        while lease.owner_token in world.server.says("dump"):
            assert time.monotonic() < end
            block(0.1)
        assert not lease.is_held
        assert await lease.wait_lost() is LostReason.LOOP_STALLED
        assert await cycle(locks) > lease.fencing_token


async def test_lease_after_a_pause_in_the_pings_counts_from_the_last_ping(world: World) -> None:
    """A follower may die before it has told the leader of the write."""
    locks, way = await world.behind_proxies(ttl=4)  # A session of 6 s.
    await cycle(locks)
    block(2.5)
    async with locks.lock("a") as lease:
        # A reconnect counts as a ping.
        assert lease.remaining < 3.5 or way.proxy.connections > 1


async def test_deadline_is_measured_from_before_the_request(world: World) -> None:
    locks, way = await world.behind_proxies(request_timeout=HANG_LIMIT_S)
    await cycle(locks)  # Create the parent znodes, so that the delayed create succeeds.
    way.proxy.delay_replies(1, world.calls["acquire"], n=1)
    async with locks.lock("a", ttl=30, auto_extend=False) as lease:
        assert lease.remaining <= 29
        way.proxy.delay_replies(1, world.calls["extend"], n=1)
        await lease.extend()
        assert lease.remaining <= 29


async def test_lease_in_a_session_that_nearly_expired_has_its_whole_ttl(world: World) -> None:
    """From the last ping it would have 1 s, and be lost before the next ping counts."""
    locks = await world.new(ttl=4)
    await cycle(locks)
    block(5)
    started = time.monotonic()
    async with locks.lock("a") as lease:
        assert lease.remaining + (time.monotonic() - started) > 3.9


async def test_client_that_closes_leaves_the_name_to_a_body_that_still_runs(world: World) -> None:
    ours, others = await two(world)
    with pytest.raises(LeaseLostError):
        async with ours.lock("a", ttl=2) as lease:
            await ours.aclose()
            assert await world.value("a") == value_of(lease)
    assert await cycle(others) > lease.fencing_token


async def test_session_that_expires_takes_all_its_leases(world: World) -> None:
    """The leases are lost before another client acquires, and the waiter queues again."""
    locks, way = await world.behind_proxies(ttl=2)
    others = await world.new()
    leases = [await locks.lock(name).acquire() for name in "ab"]
    waiter = asyncio.create_task(cycle(locks))
    await until(lambda: waiters(others, 1))
    way.black_hole()
    async with others.all("a", "b", wait_timeout=30):
        assert [lease.state for lease in leases] == ["lost", "lost"]
        way.proxy.heal(deliver=False)
        await until(lambda: waiters(others, 1))
    await waiter
    assert await world.left() == []


async def test_job_that_fails_pauses_on_every_instance(world: World) -> None:
    starts: list[float] = []

    async def work(lease: Lease) -> None:
        starts.append(time.monotonic())
        if len(starts) < 4:
            raise ValueError

    retry = Backoff(initial=0.4, maximum=0.4)
    await asyncio.gather(*(locks.run("a", work, retry=retry) for locks in await two(world)))
    least_s = min(retry.pause(0, 0), retry.pause(0, 1))
    assert min(b - a for a, b in itertools.pairwise(starts[:4])) >= least_s > 0
    assert await world.left() == []


async def test_lease_has_its_full_ttl_after_waiting(world: World) -> None:
    ours, others = await two(world)
    lease = await ours.lock("a").acquire()
    async with waiting(others.lock("a")) as waiter:
        released_at = time.monotonic()
        await lease.release()
        assert (await waiter).remaining + (time.monotonic() - released_at) > 29
        assert await world.life_s("a") > 30


# Answers that do not come.


@pytest.mark.parametrize("close", [True, False], ids=["cut", "silent"])
async def test_create_without_an_answer_is_found_again(world: World, close: bool) -> None:
    locks, way = await world.behind_proxies(ttl=10)  # Reconnects after 3 s of silence.
    await cycle(locks)
    fault = way.proxy.drop_replies(matching=world.calls["acquire"], close=close)
    async with locks.lock("a").acquire(wait_timeout=30) as lease:
        assert (fault.hits, len(await world.left())) == (1, 1)
        assert await world.value("a") == value_of(lease)


async def test_create_without_an_answer_is_deleted_after_a_cancel(world: World) -> None:
    locks, way = await world.behind_proxies(request_timeout=1)
    await cycle(locks)
    way.proxy.drop_replies(matching=world.calls["acquire"])
    task = asyncio.create_task(cycle(locks))
    await until(world.left)
    task.cancel()
    await asyncio.wait([task])
    await until(lambda: are_free(world, "a"))


async def test_create_that_comes_after_the_release_makes_no_node(world: World) -> None:
    locks, way = await world.behind_proxies()
    await cycle(locks)
    (link,) = way.proxy._links
    fault = way.proxy.delay_requests(1.5, world.calls["acquire"])
    await asyncio.gather(cycle(locks), disconnect_after(fault, way.proxy))
    await until(lambda: link not in way.proxy._links)  # The delayed request was delivered.
    assert (fault.hits, await world.left()) == (1, [])


async def test_node_of_a_create_that_was_overtaken_is_deleted(world: World) -> None:
    """A server that was frozen may do it late. It has the owner token of the holder, who stays."""
    locks, way = await world.behind_proxies()
    create, ask = world.calls["acquire"], wire.Connection.ask
    fault = way.proxy.delay_requests(60, create)
    with mock.patch.object(wire.Connection, "ask", autospec=True, side_effect=ask) as spy:
        lease, _ = await asyncio.gather(
            locks.lock("a").acquire(), disconnect_after(fault, way.proxy)
        )
    (_, first), *_, (connection, _) = (c.args for c in spy.call_args_list if create in c.args[1])
    async with lease:
        assert await connection.ask(first)
        await until(lambda: waiters(locks, 0))
        assert await world.value("a") == value_of(lease)


async def test_node_with_an_unanswered_delete_never_holds(world: World) -> None:
    """That delete may still come."""
    ours, (others, way) = await world.new(), await world.behind_proxies(ttl=2)
    lease = await ours.lock("a").acquire()
    async with waiting(others.lock("a")) as waiter:
        _, node = await world.left()
        fault = way.proxy.delay_requests(60, wire.delete(node))
        async with server_away(others):  # It does not poll, so its place ends.
            await until(lambda: fault.hits)
        await lease.release()
        assert (await waiter).is_held
        assert node not in await world.left()


async def test_node_is_deleted_until_the_server_has_said_so() -> None:
    """Long after the lease and its release have given up, in a session that outlasts both."""
    with ZooKeeperServer("minSessionTimeout=40000") as server:
        async with World(server) as world:
            locks, way = await world.behind_proxies(ttl=TTL_S, request_timeout=0.5)
            lease = await locks.lock("a").acquire()
            way.black_hole()
            with pytest.raises(ServerUnreachable):
                await lease.release()
            await asyncio.sleep(2)
            assert await world.value("a") == value_of(lease)
            way.proxy.heal(deliver=False)
            await until(lambda: are_free(world, "a"))


async def test_each_address_of_a_host_name_is_a_server(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_dns(monkeypatch, {"zk.test": ["127.0.0.2", "127.0.0.3", "127.0.0.1"]})
    with frozen_server(world.port):
        async with LockClient.from_url(world.url.replace("127.0.0.1", "zk.test")) as locks:
            assert await cycle(locks) > 0


async def test_cancel_at_each_turn_of_the_loop_leaves_no_node(world: World) -> None:
    """Also between the requests of one try, which are no steps of the caller."""
    async with LockClient.from_url(world.url, request_timeout=30) as locks, locks.lock("held"):
        for turns, name in itertools.product(range(60), ("free", "held")):
            task = asyncio.create_task(cycle(locks, name))
            for _ in range(turns):
                await asyncio.sleep(0)
                block(0.0002)
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled() or task.result()
            await locks._bound().background.settle()
            assert len(await world.left()) == 1


@pytest.mark.parametrize("client", ["locks", "contextlib.nullcontext()"], ids=["closed", "open"])
def test_end_of_asyncio_run_frees_the_name(zookeeper: ZooKeeperServer, client: str) -> None:
    """It cancels every task, and does not wait for one that the release would start."""
    program = f"""if True:
        import asyncio, contextlib, aiodlock
        locks = aiodlock.LockClient.from_url("{zookeeper.url}", label="ending", request_timeout=30)

        async def hold(entered):
            async with {client}, locks.lock("a"):
                entered.set()
                await asyncio.sleep(60)

        async def main():
            asyncio.create_task(hold(entered := asyncio.Event()))
            await entered.wait()

        asyncio.run(main())
    """
    code, _, stderr = run_python("-c", program)
    assert (code, stderr) == (0, "")
    assert "/ending:" not in zookeeper.says("dump")


# Queues.


async def test_many_tasks_go_in_their_order(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_zk_store, "_NEW_AT_ONCE", 20)  # Three times as many tasks arrive.
    locks = await world.new()
    await cycle(locks)
    tokens = await asyncio.gather(*(cycle(locks) for _ in range(60)))
    assert tokens == sorted(set(tokens))
    assert await world.left() == []


async def test_waiter_whose_node_was_deleted_does_not_hold(world: World) -> None:
    """The one before it goes, but now it is behind another."""
    ours, others = await two(world)
    lease = await ours.lock("a").acquire()
    async with waiting(others.lock("a")) as first, waiting(ours.lock("a")) as second:
        await world.ask(wire.delete((await world.left())[1]))
        await lease.release()
        async with await second:
            await until(lambda: waiters(ours, 1))
            assert not first.done()
        assert (await first).is_held


async def test_queue_whose_numbers_are_used_up_begins_anew(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_zk_place, "_NUMBER_MAX", 2)
    locks = await world.new()
    for _ in range(7):
        async with locks.lock("a").acquire(wait_timeout=30):
            (node,) = await world.left()
            assert int(node[-10:]) <= 2


# Users, TLS, commands.


@pytest.mark.parametrize("login", ["", "me:wrong@", "you:secret@"])
async def test_nodes_of_a_user_are_refused_to_others(
    zookeeper: ZooKeeperServer, login: str
) -> None:
    url = f"zookeeper://{{}}127.0.0.1:{zookeeper.port}/mine"
    ours, theirs = (
        LockClient.from_url(url.format(who), request_timeout=30) for who in ("me:secret@", login)
    )
    async with ours, theirs, ours.lock("a") as lease:
        lock = theirs.lock("a")
        for call in (
            lock.acquire,
            lock.try_acquire,
            lock.inspect,
            lock.break_lock,
            theirs.lock("b").acquire,
        ):
            with pytest.raises(NotAllowedError, match="another user") as error:
                await call()
            assert "secret" not in str(error.value)
        assert await lease.extend() > 20


async def test_tls_trusts_only_the_authorities_of_the_system(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1", "zk.test").configure_cert(tls)
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    async with ChaosProxy(world.port, tls=tls, is_resp=False) as proxy:
        url = world.url_at(proxy.port).replace("zookeeper:", "zookeepers:")
        fake_dns(monkeypatch, {"zk.test": ["127.0.0.1"], "other.test": ["127.0.0.1"]})

        async def use(host: str) -> None:
            async with LockClient.from_url(
                url.replace("127.0.0.1", host), request_timeout=30
            ) as locks:
                store: Any = locks._bound().store
                await store._any_session().connection()  # Fails at once, whereas acquire() retries.
                await cycle(locks)

        with pytest.raises(NoAnswer, match="CERTIFICATE_VERIFY_FAILED"):
            await use("zk.test")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        await use("zk.test")
        with pytest.raises(NoAnswer, match="mismatch"):
            await use("other.test")


async def test_commands_see_break_and_take_a_lock(
    world: World, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    operator, locks, name = Operator(capsys, monkeypatch, world.url), await world.new(), "a/../%"
    lease = await locks.lock(name).acquire()
    async with waiting(locks.lock(name)) as waiter:
        assert name in (await operator("ls", "a/*")).out
        assert name not in (await operator("ls", "b*")).out
        shown = (await operator("show", name, "--json")).json
        assert shown["key"].endswith("/aiodlock:{a%2F..%2F%25}")
        assert (shown["fencing_token"], len(shown["queue"])) == (lease.fencing_token, 1)
        assert (await operator("break", name, "--yes")).code == 0
        assert (await waiter).is_held
        with pytest.raises(LeaseLostError):
            await lease.extend()
    assert (await operator("wait", name)).code == 0
    async with Program("-m", "aiodlock", "run", name, "--", "sh", "-c", "exit 7") as program:
        assert (await program.ends(), await world.left()) == (7, [])


async def test_doctor_tells_of_each_danger(
    world: World, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    url = world.url.replace("//", f"//127.0.0.1:{_free_port()},")
    operator = Operator(capsys, monkeypatch, url)
    told = await operator("doctor", "--json")
    kinds = {finding["kind"] for finding in told.json["findings"]}
    assert kinds >= {"zookeeper-server-down", "zookeeper-few-servers", "zookeeper-no-user"}
    told = await operator("doctor", "--ttl", "60", "--json")
    assert (told.code, told.json["findings"][0]["kind"]) == (2, "refused")
