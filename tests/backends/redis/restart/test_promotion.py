"""No request that can grant a lock reaches a promoted server before its grace period has ended."""

import asyncio
import time

import pytest
from redis.asyncio import Redis
from redis.crc import key_slot

from aiodlock import ServerUnreachableError
from tests.support.compat import REQUIRES_CLUSTER_SUPPORT
from tests.support.internals import ScriptCall, _keys
from tests.support.redis.grace import PROMOTION_GRACE_PERIOD_S
from tests.support.virtual.redis import VirtualServer
from tests.support.virtual.sentinel import has_granted

KEYS = _keys.build_keys("aiodlock:", "a")


class Replica(VirtualServer):
    """A replica that is promoted as soon as it has told a client that it is not the primary.

    Attributes:
        redirect: If set, it rejects scripts with this error, as a cluster's replica does.
    """

    def __init__(self, loop, redirect=None):
        self._redirect, self._redirect_count = redirect, 0
        super().__init__(loop)
        self.is_replica = True
        self.promoted_at = None

    @property
    def script_error(self):
        if not (self._redirect and self.is_replica):
            return None
        self._redirect_count += 1
        if self._redirect_count == 4:  # It is read twice per reply, and a client tries two slots.
            self._loop.call_soon(self.promote)
        return self._redirect

    @script_error.setter
    def script_error(self, _):
        pass

    def read_info(self, section):
        info = super().read_info(section)
        if section == b"replication" and self.is_replica:
            self.promote()
        return info

    def promote(self):
        super().promote()
        self.is_replica = False
        self.promoted_at = time.monotonic()


async def warm_up(locks):
    """Check the permissions on the first server. That check would fail on a replica."""
    async with locks.lock("a"):
        pass


def redirect_to(server, kind):
    return f"{kind} {key_slot(KEYS.lock.encode())} 127.0.0.1:{server.port}"


async def assert_granted_after_grace_period(locks, replica):
    async with locks.lock("a", wait_timeout=10):
        assert time.monotonic() - replica.promoted_at >= PROMOTION_GRACE_PERIOD_S


async def read_lock(server):
    async with Redis.from_url(server.url) as redis:
        return await redis.dump(KEYS.lock)


@pytest.mark.parametrize("round_trip_s", [0, 0.2])
@pytest.mark.parametrize("idle_s", [round(0.05 + 0.15 * n, 2) for n in range(11)])
async def test_holder_keeps_its_lock_if_a_replica_replaces_a_silent_primary_at_once(
    make_client, server, proxy, virtual_loop, idle_s, round_trip_s
):
    proxy.delay_replies(round_trip_s)
    proxy.connect_delay_s = round_trip_s
    async with make_client(proxy.url).lock("a") as lease:
        await asyncio.sleep(idle_s)
        server.pause()
        replica = VirtualServer(virtual_loop)
        replica.promote()
        proxy.server_port = replica.port
        assert await make_client(replica.url).lock("a").try_acquire() is None
        await lease.extend()


async def test_holder_keeps_its_lock_on_a_server_that_does_not_report_its_promotion(
    make_client, server, proxy, virtual_loop, monkeypatch
):
    """Like Dragonfly, the replica has a `run_id`, but no `second_repl_offset`."""
    locks, rival = make_client(proxy.url), make_client(proxy.url)
    replica = VirtualServer(virtual_loop)
    read_info = replica.read_info
    monkeypatch.setattr(
        replica, "read_info", lambda part: read_info(part).replace(b"second_repl_", b"other_")
    )
    await warm_up(rival)
    replica.data.dbs[0].update(server.save())  # It has the earlier grant, but misses the next.
    await asyncio.sleep(1)
    async with locks.lock("a") as lease:
        proxy.server_port = replica.port
        proxy.kill_connections()
        assert await rival.lock("a").try_acquire() is None
        await lease.extend()


async def test_shared_connection(make_client, proxy, virtual_loop):
    locks = make_client(proxy.url)
    await warm_up(locks)
    replica = Replica(virtual_loop)
    proxy.server_port = replica.port
    proxy.kill_connections()
    await assert_granted_after_grace_period(locks, replica)


async def test_hedged_request(make_client, server, proxy, virtual_loop):
    locks = make_client(proxy.url)
    await warm_up(locks)
    replica = Replica(virtual_loop)
    proxy.server_port = replica.port
    server.pause()
    with pytest.raises(ServerUnreachableError):
        await locks.lock("a").try_acquire()  # Only a call that joins no queue is hedged.
    assert replica.promoted_at is not None
    assert not await has_granted(replica, "{a}")


async def test_separate_connection_beside_an_unresponsive_one(
    make_client, server, proxy, virtual_loop
):
    locks = make_client(proxy.url, request_timeout=8)
    async with locks.lock("b", ttl=600):
        server.pause()
        with pytest.raises(ServerUnreachableError):
            await locks.lock("c").acquire(wait_timeout=0.1)
        replica = Replica(virtual_loop)
        proxy.server_port = replica.port
        async with await locks.lock("a").try_acquire():
            assert time.monotonic() - replica.promoted_at >= PROMOTION_GRACE_PERIOD_S
        server.kill()
        replica.restart()


@REQUIRES_CLUSTER_SUPPORT
async def test_shared_connection_to_a_cluster_replica(make_client, server, proxy, virtual_loop):
    server.cluster_ports = [proxy.port]
    locks = make_client(proxy.url.replace("redis", "redis+cluster"))
    await warm_up(locks)
    replica = Replica(virtual_loop, redirect_to(server, "MOVED"))
    replica.cluster_ports = server.cluster_ports
    proxy.server_port = replica.port
    proxy.kill_connections()
    await assert_granted_after_grace_period(locks, replica)


@REQUIRES_CLUSTER_SUPPORT
async def test_moved_redirect_to_a_cluster_replica(make_client, server, virtual_loop):
    server.cluster_ports = [server.port]
    locks = make_client(server.url.replace("redis", "redis+cluster"))
    await warm_up(locks)
    replica = Replica(virtual_loop, redirect_to(server, "MOVED"))
    replica.cluster_ports = server.cluster_ports = [replica.port]
    server.script_error = redirect_to(replica, "MOVED")
    await assert_granted_after_grace_period(locks, replica)


@REQUIRES_CLUSTER_SUPPORT
async def test_ask_redirect(make_client, server, virtual_loop):
    """The importing node has just been promoted, and lacks the second holder of a semaphore."""
    server.cluster_ports = [server.port]
    locks = make_client(server.url.replace("redis", "redis+cluster"))
    semaphore, importer = locks.semaphore("a", permits=2), VirtualServer(virtual_loop)
    async with semaphore:
        importer.data.dbs[0].update(server.save())
        importer.promote()
        async with semaphore:
            server.script_error = redirect_to(importer, "ASK")
            lease = await semaphore.try_acquire()
            server.script_error = None
            assert lease is None


@pytest.mark.parametrize("kind", ["lock", "write_lock"])
@pytest.mark.parametrize(
    "path", ["shared", "hedged", pytest.param("ASK", marks=REQUIRES_CLUSTER_SUPPORT)]
)
async def test_release_hands_no_lock_off(make_client, server, proxy, virtual_loop, kind, path):
    server.cluster_ports = [proxy.port] if path == "ASK" else []
    scheme = "redis+cluster" if path == "ASK" else "redis"
    locks = make_client(proxy.url.replace("redis", scheme))
    lease = await getattr(locks, kind)("a").acquire()
    waiter = asyncio.ensure_future(getattr(make_client(), kind)("a").acquire())
    await asyncio.sleep(2.1)  # By now, its queue entry outlasts a hedged request.
    replica = Replica(virtual_loop)
    replica.data.dbs[0].update(server.save())
    if path == "ASK":
        replica.promote()
        server.script_error = redirect_to(replica, "ASK")
    else:
        proxy.server_port = replica.port
        server.pause()
    if path == "shared":
        proxy.kill_connections()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    assert await lease.release()
    assert await read_lock(replica) is None
    server.script_error = None
    server.resume()
    waiter.cancel()
    await asyncio.wait([waiter])


def test_spare_connection_carries_no_call_that_can_grant():
    def iter_subclasses(cls):
        for subclass in cls.__subclasses__():
            yield subclass
            yield from iter_subclasses(subclass)

    extensions = [cls for cls in iter_subclasses(ScriptCall) if cls.extends_lease]
    assert extensions
    assert not any(cls.can_grant or cls.acquires_lock for cls in extensions)


async def test_writable_replica_grants_no_lock(make_client, server, monkeypatch):
    read_info = server.read_info
    monkeypatch.setattr(server, "read_info", lambda part: read_info(part) + b"role:slave\r\n")
    with pytest.raises(ServerUnreachableError, match="the server is a replica"):
        await make_client().lock("a").try_acquire()
    assert await read_lock(server) is None


async def test_client_leaves_a_replica_for_the_primary(make_client, server, proxy, virtual_loop):
    locks = make_client(proxy.url)
    await warm_up(locks)
    replica = VirtualServer(virtual_loop)
    replica.is_replica = True
    proxy.server_port = replica.port
    proxy.kill_connections()
    virtual_loop.call_later(0.5, setattr, proxy, "server_port", server.port)
    async with locks.lock("a", wait_timeout=1):
        assert await has_granted(server, "{a}")
