"""Literal examples of everything that aiodlock stores on a server.

Adjacent releases share locks during a rolling upgrade, so these strings must not change. See
"Compatibility" in docs/reference/versions.md.
"""

import asyncio
import re
from base64 import b64decode
from functools import partial
from typing import Any

import pytest
from redis.asyncio import Redis

from aiodlock import Lease, LockClient
from aiodlock.fencing import RedisFence, SqlFence
from tests.conftest import MakeClient
from tests.support.dns import route_by_address
from tests.support.internals import (
    HandOverTicket,
    _keys,
    _tokens,
    build_setup_sql,
    postgres_key_for,
)
from tests.support.redis.grace import end_grace_period
from tests.support.virtual.etcd import FakeEtcd, connect_without_sockets
from tests.support.virtual.zookeeper import FakeConnection, FakeEnsemble

CLIENT_ID = "0123456789abcdef0123456789abcdef"
HOLDER = "web-1:0123456789abcdef0123456789abcdef"
TICKET_TEXT = "d2ViLTE6MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY6NDUvMDcgaW52b2ljZSB-fn4gNDI"


# Values, which all backends share


def test_holder_format() -> None:
    assert _tokens.format_holder("web-1", CLIENT_ID) == HOLDER
    assert _tokens.shorten_holder(HOLDER, 4) == "web-1:0123"
    assert re.fullmatch("[0-9a-f]{32}", _tokens.generate_client_id())


@pytest.mark.parametrize(
    ("suffix", "owner_token", "access", "limit"),
    [
        ("", f"{HOLDER}:45", None, 1),
        (_tokens.READ_SUFFIX, f"{HOLDER}:45r", "read", 1),
        (_tokens.WRITE_SUFFIX, f"{HOLDER}:45w", "write", 1),
        (_tokens.format_semaphore_suffix(12), f"{HOLDER}:45s12", "permit", 12),
    ],
    ids=["exclusive", "read", "write", "semaphore"],
)
def test_lease_format(suffix: str, owner_token: str, access: str | None, limit: int) -> None:
    assert _tokens.format_owner_token(HOLDER, 45, suffix) == owner_token
    assert _tokens.parse_holder(owner_token) == HOLDER
    assert _tokens.parse_access_mode(owner_token) == access
    assert _tokens.parse_permits(owner_token) == limit
    assert not _tokens.is_partition_member_token(owner_token)

    value = f"{owner_token}/7"
    assert _tokens.format_lock_value(owner_token, 7) == value
    assert _tokens.parse_lock_value(value) == (owner_token, 7, HOLDER)
    assert _tokens.parse_owner_token(value) == owner_token
    assert _tokens.parse_fencing_token(value) == 7
    assert _tokens.describe_holder(value) == HOLDER
    assert _tokens.is_owned_by(value, owner_token)
    assert not _tokens.is_owned_by(value, f"{HOLDER}:4")
    assert not _tokens.is_cooldown(value)
    assert not _tokens.is_ticket(value)


def test_cooldown_format() -> None:
    assert _tokens.make_cooldown_token(f"{HOLDER}:45") == f"{HOLDER}:0"
    assert _tokens.is_cooldown(f"{HOLDER}:0/7")
    assert not _tokens.is_cooldown(f"{HOLDER}:40/7")


def test_job_record_format() -> None:
    holder = f"tick-20300101T030000Z:{CLIENT_ID}"
    assert _tokens.format_tick_holder(HOLDER, 1893466800) == holder
    assert _tokens.parse_tick(f"{holder}:0/7") == 1893466800


def test_partition_member_format() -> None:
    assert _tokens.to_partition_token_number(45) == 50000000000000000045
    assert _tokens.is_partition_member_token(f"{HOLDER}:50000000000000000045r")
    assert not _tokens.is_partition_member_token(
        f"{HOLDER}:18446744073709551615r"
    )  # The largest secret.


def test_ticket_format() -> None:
    assert re.fullmatch(f"{HOLDER}:[1-9][0-9]*/07", HandOverTicket.create("a", HOLDER, 7).value)

    ticket = HandOverTicket("invoice ~~~ 42", f"{HOLDER}:45/07")
    assert str(ticket) == TICKET_TEXT
    assert HandOverTicket.parse(TICKET_TEXT) == ticket
    assert ticket.fencing_token == 7
    assert _tokens.is_ticket(ticket.value)
    assert _tokens.parse_lock_value(ticket.value) == (f"{HOLDER}:45", 7, HOLDER)
    assert not _tokens.is_ticket(f"{HOLDER}:45/0")  # A lease without a fencing token.
    assert not _tokens.is_ticket(f"{HOLDER}:0/07")


def test_adopted_lease_format() -> None:
    ticket = HandOverTicket("a", f"{HOLDER}:45/01700000000000007")
    assert ticket.make_adopter_token(HOLDER, 990000000123) == f"{HOLDER}:00000000070000000123"
    assert ticket.is_adopted_by(f"{HOLDER}:00000000070000000123/1700000000000008")
    assert not ticket.is_adopted_by(f"{HOLDER}:00000000060000000123/1700000000000008")


@pytest.mark.parametrize(
    "text", ["", CLIENT_ID, f"{HOLDER}:45", f"{HOLDER}:45x/7", f"{HOLDER}:45/7\n", "web:01:45/7"]
)
def test_other_values_are_not_parsed(text: str) -> None:
    assert _tokens.parse_lock_value(text) is None


# Redis


def mask(text: str) -> str:
    """Replace the parts of a key or value that differ between runs."""
    text = re.sub(r"[0-9a-f]{32}:[1-9][0-9]*", "CLIENT:SECRET", text)
    text = re.sub(r"[0-9a-f]{32}", "CLIENT", text)
    text = re.sub(r"[0-9]{8}T[0-9]{6}Z", "TIME", text)
    return re.sub(r"(?<![0-9])[0-9]{16}(?![0-9])", "FENCING", text)


async def dump(redis: Redis) -> dict[str, str | list[str]]:
    """Return the strings and the members of the sorted sets, except for the fencing counters."""
    stored: dict[str, str | list[str]] = {}
    async for key in redis.scan_iter():
        if await redis.type(key) == "zset":
            stored[mask(key)] = [mask(str(member)) for member in await redis.zrange(key, 0, -1)]
        elif not key.endswith(":fence"):
            stored[mask(key)] = mask(str(await redis.get(key)))
    return stored


def test_redis_key_and_channel_names() -> None:
    keys = _keys.build_keys("aiodlock:", "invoice:42")
    assert keys.fence == "aiodlock:{240053}:fence"
    assert _keys.build_keys("aiodlock:", "a{%}é").lock == "aiodlock:{a%7B%25%7Dé}"
    assert _keys.build_channel("aiodlock:", CLIENT_ID) == f"aiodlock:inbox:{CLIENT_ID}"
    shard_channel = _keys.build_shard_channel("aiodlock:", CLIENT_ID, keys)
    assert shard_channel == f"aiodlock:inbox:{{invoice:42}}{CLIENT_ID}"


async def test_secret_of_an_owner_token_is_not_drawn_in_advance(
    locks: LockClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Copies of a process snapshot share their memory, but not the system's later random bytes."""
    await (await locks.lock("a").acquire()).release()
    monkeypatch.setattr("random._urandom", lambda count: b"\xff" * count)
    async with locks.lock("a") as lease:
        assert lease.owner_token == f"{lease.holder}:18446744073709551615"


async def test_redis_locks(make_client: MakeClient, redis: Redis) -> None:
    locks = make_client(label="web")
    async with (
        locks.lock("a") as lease,
        locks.write_lock("rw") as downgraded,
        locks.semaphore("s", permits=3),
    ):
        await downgraded.downgrade()
        waiting = asyncio.create_task(make_client(label="next").lock("a").acquire())
        await asyncio.sleep(1)
        assert await redis.get("aiodlock:{a}") == f"{lease.owner_token}/{lease.fencing_token}"
        assert await dump(redis) == {
            "aiodlock:{a}": "web:CLIENT:SECRET/FENCING",
            "aiodlock:{a}:queue": ["next:CLIENT:SECRET"],
            "aiodlock:{a}:alive": ["next:CLIENT:SECRET"],
            "aiodlock:{rw}": ["web:CLIENT:SECRETw"],
            "aiodlock:{rw}:grants": ["+web:CLIENT:SECRETw", "web:CLIENT:SECRETw"],
            "aiodlock:{s}": ["web:CLIENT:SECRETs3"],
            "aiodlock:{s}:grants": ["web:CLIENT:SECRETs3"],
        }
    await (await waiting).release()


async def test_redis_plain_keys(make_client: MakeClient, redis: Redis) -> None:
    async with make_client(label="web", plain_keys=True).lock("100%"):
        waiting = asyncio.create_task(
            make_client(label="next", plain_keys=True).lock("100%").acquire()
        )
        await asyncio.sleep(1)
        assert await dump(redis) == {
            "100%": "web:CLIENT:SECRET/FENCING",
            "aiodlock:{100%}:queue": ["next:CLIENT:SECRET"],
            "aiodlock:{100%}:alive": ["next:CLIENT:SECRET"],
        }
    await (await waiting).release()


async def test_redis_recipes(make_client: MakeClient, redis: Redis) -> None:
    locks, fence = make_client(label="web"), RedisFence(redis)

    async def compute() -> list[int]:
        return [1]

    async def work(lease: Lease) -> None:
        await fence.claim(lease)

    async def serve(item: str, lease: Lease) -> None:
        await lease.wait_lost()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(locks.run_job("job", work, cron="* * * * *"), 150)
    await locks.once("once", result_ttl=60)(compute)()
    await fence.claim_once("task:1")
    async with locks.partitioner("group", ["item"], serve):
        await asyncio.sleep(10)
        stored = await dump(redis)
    assert re.fullmatch("FENCING/[^/]+", str(stored.pop("aiodlock-fence:{job}")))
    assert stored.pop("aiodlock-fence:once:{task:1}")
    assert {key: value for key, value in stored.items() if not key.endswith(":alive")} == {
        "aiodlock:{job@tick1}": "tick-TIME:CLIENT:0/FENCING",
        "aiodlock:{job@tick2}": "tick-TIME:CLIENT:0/FENCING",
        "aiodlock:{once}:result": "FENCING/s [1]",
        "aiodlock:{group}": ["web:CLIENT:SECRETr"],
        "aiodlock:{group}:grants": ["web:CLIENT:SECRETr"],
        "aiodlock:{group:item}": "web:CLIENT:SECRET/FENCING",
    }


async def test_redis_failover_grace(server: Any, make_client: MakeClient, redis: Redis) -> None:
    server.replication_id = 1
    locks = make_client(label="web", failover_grace=5)
    await end_grace_period(locks, redis)
    lease = await locks.lock("a").acquire()
    await locks.lock("a").break_lock()
    assert re.fullmatch("[0-9a-f]{40}::5000:0", str(await redis.get("aiodlock:grace")))
    assert await redis.get(f"aiodlock:{{a}}:revoked:{lease.owner_token}") == ""
    await lease.release()


# Other backends


async def test_etcd_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = FakeEtcd()
    route_by_address(monkeypatch, {"10.0.0.1": etcd.members[0].accept})
    connect_without_sockets(monkeypatch)

    def read_only_key() -> str:
        (entry,) = etcd.keys.values()
        return mask(f"{b64decode(entry['key']).decode()} = {b64decode(entry['value']).decode()}")

    key = "aiodlock:a%2F%25/web:CLIENT:SECRET"
    async with LockClient.from_url("etcd://10.0.0.1", label="web") as locks:
        async with locks.lock("a/%", min_hold=60):
            assert re.fullmatch(key + r" = [0-9]{12} [0-9]{10}\.[0-9]{3}", read_only_key())
        assert re.fullmatch(key + " = [0-9]{12} kept", read_only_key())


async def test_zookeeper_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    ensemble = FakeEnsemble()
    route_by_address(monkeypatch, {"10.0.0.1": partial(FakeConnection, ensemble, "10.0.0.1")})
    async with LockClient.from_url("zookeeper://10.0.0.1", label="web") as locks, locks.lock("a/%"):
        path = mask(ensemble.created_paths[-1])
    assert path == "/aiodlock:{a%2F%25}/web:CLIENT:SECRET|30000|1-lock-"


def list_columns(sql: str) -> dict[str, str]:
    """Return the names and types of the columns of each table that `sql` creates."""
    tables = re.findall(r"CREATE TABLE IF NOT EXISTS (\S+) \((.*?)\n\)", sql, re.DOTALL)
    return {
        table: ", ".join(re.findall(r"^ +([a-z_]+ \w+)", body, re.MULTILINE))
        for table, body in tables
    }


def test_sql_schema() -> None:
    sql = build_setup_sql()
    assert list_columns(sql) == {
        "aiodlock_lease": (
            "name text, holder_slot text, value text, expires_at timestamptz, max_holders int, "
            "kind text, last_fencing_token int8, waiters int, purge_at timestamptz"
        ),
        "aiodlock_waiter": (
            "token text, name text, queue_order int8, queued_at timestamptz, expires_at timestamptz"
        ),
        "aiodlock_record": "key text, result text, expires_at timestamptz",
    }
    assert list_columns(SqlFence().ddl) == {
        '"aiodlock_fence"': "name TEXT, token BIGINT, claimed_at TIMESTAMP",
        '"aiodlock_fence_once"': "name TEXT, claimed_at TIMESTAMP",
    }
    # The routines that clients call, and the channel on which they are notified.
    words = " ".join(sql.split())
    assert "aiodlock_v1( _schema text, _calls text[], _skip_locked bool, INOUT _output" in words
    assert "aiodlock_v1_guard(_schema text, _name text, _value text)" in words
    assert "pg_notify('aiodlock_' || split_part(_value, ':', 2), _value)" in words
    assert postgres_key_for("aiodlock:", "a b/%é") == "aiodlock:{a b/%25%C3%A9}"
