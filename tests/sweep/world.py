"""The servers and clients that an operation uses, and the user's code that it runs."""

import asyncio
from dataclasses import dataclass

from redis.asyncio import Redis

from aiodlock import LockClient
from tests.support.polling import wait_for_cancellation

NAME = "tested"
OTHER_NAME = "other"  # It sorts first, so a multi-lock holds it while it acquires `NAME`.
TTL_S = 9
WAIT_S = 0.2
WORK_S = 0.01
UNTIL_RENEWAL_S = 4  # Long enough for the watchdog to find that a lease is gone.


@dataclass(frozen=True)
class Situation:
    """What goes wrong during an operation, apart from its cancellation."""

    is_busy: bool = False  # Another client holds the lock.
    is_down: bool = False  # The servers are silent from the start.
    has_outage: bool = False  # The servers fall silent when the user's code starts.
    loses_lease: bool = False  # The lease is deleted when the user's code starts.
    fails: bool = False  # The user's code raises `UserError`.
    work_s: float = WORK_S


SITUATIONS = {
    "succeeds": Situation(),
    "fails": Situation(fails=True),
    "busy": Situation(is_busy=True),
    "down": Situation(is_down=True),
    "lost": Situation(loses_lease=True, work_s=UNTIL_RENEWAL_S),
    "lost+fails": Situation(loses_lease=True, fails=True),
    "outage": Situation(has_outage=True),
    "outage+fails": Situation(has_outage=True, fails=True),
}


class UserError(Exception):
    pass


class World:
    """Shared by all runs of one test. With several servers, the clients use Redlock."""

    def __init__(self, situation, servers):
        self.situation = situation
        self.servers = servers
        self.locks = self.create_client()
        self.other_locks = self.create_client()
        self.redis = Redis.from_url(servers[0].url, socket_timeout=1)
        self.app = None
        self.kept_lease = None
        self.user_errors = []
        self.log_records = []

    def create_client(self):
        urls = [server.url for server in self.servers]
        if len(urls) > 1:
            return LockClient.redlock(urls, ttl=TTL_S, wait_timeout=WAIT_S)
        return LockClient.from_url(urls[0], ttl=TTL_S, wait_timeout=WAIT_S)

    # The user's code.

    async def work(self):
        self.disturb()
        await asyncio.sleep(self.situation.work_s)
        self.finish()

    async def serve(self, _item=None):
        try:
            await wait_for_cancellation()
        finally:
            await asyncio.sleep(WORK_S)

    def disturb(self):
        if self.situation.has_outage:
            self.pause_servers()
        if self.situation.loses_lease:
            self.delete_keys(containing=NAME)

    def finish(self):
        if self.situation.fails:
            error = UserError()
            self.user_errors.append(error)
            raise error

    # The servers.

    def pause_servers(self):
        for server in self.servers:
            server.pause()

    def resume_servers(self):
        for server in self.servers:
            server.resume()

    def delete_keys(self, containing=""):
        for server in self.servers:
            for key in _list_lock_keys(server):
                if containing.encode() in key:
                    del server.data.dbs[0][key]

    async def is_any_lock_left(self):
        if not any(map(_list_lock_keys, self.servers)):
            return False  # Most runs end here, which saves a slow listing.
        listing = await self.other_locks.list_locks()
        return any(info.waiters or not info.in_cooldown for info in listing.locks.values())


def _list_lock_keys(server):
    """Return the server's keys, without the fencing counters, which outlive every lock."""
    return [key for key in server.data.dbs[0] if not key.endswith(b":fence")]
