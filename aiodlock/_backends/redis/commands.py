"""The script calls of an acquisition: what they ask, and what their answers mean."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import NoneType
from typing import Any, Final

from ..._core import clock
from ..._core import tokens as names
from ..._core.backend import Acquisition, Granted, Refused, Released
from .connection.protocol import (
    Call,
    Script,
    SimpleCall,
    bulk,
    maybe_text,
    pack,
    seconds_left,
    text,
)
from .keys import Keys, inbox_prefix, keys_of

ACQUIRE: Final = Script("acquire")
RELEASE: Final = Script("release")
RETIRE: Final = Script("release_with_cooldown")
DISCARD: Final = Script("discard", items=2)
CONFIRM: Final = Script("confirm", items=2)
SHARE_ACQUIRE: Final = Script("shared_acquire")
SHARE_RELEASE: Final = Script("shared_release")
SHARE_DISCARD: Final = Script("shared_discard")

# In place of the ms left in a refusal: there was more to do than one call does, so ask again.
NOT_YET: Final = -2

# Of an acquire, and of a release: how many keys, four keys, four arguments. Where several may hold
# there is a key more.
_PARTS: Final = 1 + 4 + 4
_REFUSAL: Final = (int, bytes, int, int, int)
_FLAG: Final = {False: bulk("0"), True: bulk("1")}
READ: Final = bulk("r")


class Traces:
    """What is known of an acquisition on one server.

    `packed`: the keys and the owner token, with which its calls begin. `asked` has the connections
    of the acquires that were not answered: a late copy may still arrive there, after a release that
    went over another one. `releases` counts the releases that were sent.
    """

    releases = 0

    def __init__(self, keys: Keys, packed: bytes) -> None:
        self.keys = keys
        self.packed = packed
        self.asked: list[int] = []


def ignore(*_: object) -> None:
    """Nobody waits here."""


class Us:
    """What is said of this client in every call, packed; and where its names stand.

    Args:
        on_standing: Hears who holds, as a refusal says it.
        on_release: Hears whether a release left another holder (0) or made one (1), and which.
    """

    def __init__(
        self,
        prefix: str,
        client_id: str,
        *,
        on_standing: Callable[[str], None] = ignore,
        on_release: Callable[[int, str], None] = ignore,
    ) -> None:
        self.on_standing = on_standing
        self.on_release = on_release
        self.inbox_prefix = bulk(inbox_prefix(prefix))
        self.all = self.inbox_prefix + bulk(client_id)
        self._prefix = prefix

    def keys(self, name: str) -> Keys:
        return _addressed(self._prefix, name, is_shared=False)[0]

    def traces(self, acquisition: Acquisition) -> Traces:
        """That of *acquisition*, made by its first call."""
        traces: Traces | None = acquisition.traces
        if traces is None:
            keys, packed = _addressed(self._prefix, acquisition.name, acquisition.is_shared)
            traces = acquisition.traces = Traces(keys, packed + bulk(acquisition.token))
        return traces


class Acquire(Call):
    """Idempotent, but a late copy is a ghost: it notes where each one went, unanswered."""

    takes = True

    def __init__(self, acquisition: Acquisition, us: Us, ttl_ms: int, alive_ms: int) -> None:
        self._traces = traces = us.traces(acquisition)
        self.script = SHARE_ACQUIRE if acquisition.is_shared else ACQUIRE
        self.name, self.key = acquisition.name, traces.keys.lock
        self._packed = traces.packed + _packed_ms(ttl_ms, alive_ms) + us.inbox_prefix
        # A waiter keeps to one connection, in order; it polls again by itself.
        self.may_repeat = alive_ms == 0
        self.sent_at = 0.0
        self._ttl_ms = ttl_ms
        self._acquisition = acquisition
        self._us = us

    def parts(self, number: int) -> tuple[int, bytes]:
        count = _PARTS + self._acquisition.is_shared
        # On a quorum, the writer can downgrade before this call is sent to a slow node.
        if self._acquisition.reads_only:
            return count + 1, self._packed + READ
        return count, self._packed

    def fits(self, reply: list[Any]) -> bool:
        match reply:
            case [1, fencing_token, left_ms, held]:
                return type(fencing_token) is type(left_ms) is type(held) is int
            case [0, *_]:
                return tuple(map(type, reply)) == _REFUSAL
        return reply == [-1]

    def sent(self, number: int) -> None:
        self._traces.asked.append(number)
        self._acquisition.was_sent = self._acquisition.may_stand = True
        if not self.sent_at:  # What a later copy finds, the first one may have done.
            self.sent_at = clock.now()

    def heard(self, number: int, reply: Any) -> None:
        self._traces.asked.remove(number)
        if isinstance(reply, list) and reply[0] == 0:
            self._us.on_standing(text(reply[1]))

    def answer(self, reply: list[Any]) -> Granted | Refused:
        if reply[0] == 1:
            value = names.value_of(self._acquisition.token, reply[1])
            return Granted(value, reply[1], clock.deadline(self.sent_at, self._ttl_ms))
        if reply[0] == -1:
            raise AssertionError(f"given up, and then asked for again: {self.name!r}")
        _, standing, left_ms, place, waiters = reply
        ttl_left = 0.0 if left_ms == NOT_YET else seconds_left(left_ms)
        return Refused(text(standing), ttl_left, place, waiters)


class Release(Call):
    """Leaves a tombstone where a copy of an acquire may still come by another connection."""

    script = RELEASE

    def __init__(self, acquisition: Acquisition, us: Us) -> None:
        self._traces = acquisition.traces or us.traces(acquisition)
        self.name, self.key = acquisition.name, self._traces.keys.lock
        self.acquisition = acquisition
        self._us = us

    def parts(self, number: int) -> tuple[int, bytes]:
        asked = self._traces.asked
        leaves_tombstone = bool(asked) and any(other != number for other in asked)
        packed = self._traces.packed + _FLAG[leaves_tombstone] + self._us.all
        return _PARTS + self.acquisition.is_shared, packed

    def fits(self, reply: list[Any]) -> bool:
        return len(reply) == 2 and type(reply[0]) is int and type(reply[1]) in (NoneType, bytes)

    def with_one_key(self) -> Call | None:
        return SimpleCall(DISCARD, self.name, [self.key], self.acquisition.token)

    def is_certain(self, reply: Any) -> bool:
        return bool(reply[0] == 1)  # Else it may have been the first copy that removed it.

    def sent(self, number: int) -> None:
        self._traces.releases += 1

    def heard(self, number: int, reply: Any) -> None:
        if isinstance(reply, list) and reply[1] is not None:
            self._us.on_release(reply[0], text(reply[1]))

    def answer(self, reply: list[Any]) -> Released:
        standing = None if reply[0] == 2 else maybe_text(reply[1])
        return Released(reply[0] == 1, standing, self._traces.releases > 1)


class ShareRelease(Release):
    """Lets in whoever may enter then, several of ours perhaps."""

    script = SHARE_RELEASE

    def fits(self, reply: list[Any]) -> bool:
        return says_who_entered(reply)

    def with_one_key(self) -> Call:
        return SimpleCall(SHARE_DISCARD, self.name, [self.key], self.acquisition.token)

    def heard(self, number: int, reply: Any) -> None:
        tell_entered(self._us, reply)

    def answer(self, reply: list[Any]) -> Released:
        """What *reply* says: others that hold are no sign that ours was stolen."""
        return Released(reply[0] == 1, None, self._traces.releases > 1)


class Retire(Release):
    """A release after which the name stays taken until an instant on our clock.

    Each copy says how long that is from when it is sent; the first one counts.
    """

    script = RETIRE

    def __init__(self, acquisition: Acquisition, us: Us, *, keep_until: float) -> None:
        super().__init__(acquisition, us)
        self._keep_until = keep_until
        self._leaves_tombstone = True

    def parts(self, number: int) -> tuple[int, bytes]:
        asked, keys = self._traces.asked, [self.key]
        if self._leaves_tombstone and any(other != number for other in asked):
            keys.append(self._traces.keys.alive)
        left_ms = max(1, clock.ttl_ms(self._keep_until - clock.now()))
        token = self.acquisition.token
        parts = (str(len(keys)), *keys, token, names.retired(token), str(left_ms))
        return len(parts), pack(*parts)

    def with_one_key(self) -> Call | None:
        if not self._leaves_tombstone:
            return None
        self._leaves_tombstone = False
        return self


def releasing(*, is_shared: bool, keep_until: float | None) -> Callable[..., Release]:
    """What makes the release of a name, which is to stay taken until then, if that is to come."""
    if is_shared:
        return ShareRelease
    if keep_until is None or keep_until <= clock.now():
        return Release
    return functools.partial(Retire, keep_until=keep_until)


def says_who_entered(reply: list[Any]) -> bool:
    """Whether *reply* is 0 or 1, followed by the owner tokens of the waiters to wake."""
    return bool(reply) and reply[0] in (0, 1) and all(type(value) is bytes for value in reply[1:])


def tell_entered(us: Us, reply: Any) -> None:
    """Of those of our waiters who entered, as *reply* says."""
    if isinstance(reply, list):
        for value in reply[1:]:
            us.on_release(1, text(value))


class Confirm(SimpleCall):
    """On a node of a quorum: does it stand there, and with which fencing token from now on?"""

    may_repeat = False

    def __init__(self, acquisition: Acquisition, *, ttl_ms: int, fencing_token: int) -> None:
        keys = acquisition.traces.keys
        args = acquisition.token, str(ttl_ms), str(fencing_token)
        super().__init__(CONFIRM, acquisition.name, [keys.lock, keys.fence], *args)


# Kept: a name is often locked again.
@functools.lru_cache(maxsize=1024)
def _addressed(prefix: str, name: str, is_shared: bool) -> tuple[Keys, bytes]:
    """The keys of *name*; and packed, behind their number."""
    keys = keys_of(prefix, name)
    ours = (*keys, keys.grants) if is_shared else keys
    return keys, pack(str(len(ours)), *ours)


# Kept: a process has few ttls.
@functools.lru_cache(maxsize=64)
def _packed_ms(ttl_ms: int, alive_ms: int) -> bytes:
    return pack(str(ttl_ms), str(alive_ms))
