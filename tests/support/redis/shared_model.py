"""The model's server with the scripts of names that several may hold, written from their design."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from typing import Final

from tests.support.redis.model import (
    DEAD_MAX,
    FENCE_MS,
    LIVENESS_MS_MAX,
    SIDE_KEYS_MS,
    Model,
    OnPublish,
    Reply,
    ServerError,
    _client_id,
    _Name,
    _nobody,
)

# How many holders one look tells.
HOLDERS_TOLD: Final = 200
# How many waiters one call takes out of the queue, to let them in or to drop them.
LET_IN_MAX: Final = 20
# With more permits than that inside, it is noted which of them is the strictest.
UNNOTED_MAX: Final = 10
_ASKS: Final = re.compile(rb":\d+(?:(r)|(w)|s(\d+))$")


class SharedModel(Model):
    """A server that knows all of our scripts."""

    def __init__(self, now_us: Callable[[], int], on_publish: OnPublish = _nobody) -> None:
        super().__init__(now_us, on_publish)
        self._scripts |= {
            "shared_acquire": self._shared_acquire,
            "shared_release": self._shared_release,
            "shared_discard": self._shared_discard,
            "shared_extend": self._shared_extend,
            "shared_confirm": self._shared_confirm,
        }

    def _shared_acquire(self, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
        token, ttl_ms, alive_ms, inboxes = args[0], int(args[1]), int(args[2]), args[3]
        name = _Shared(self, keys, token, reads=len(args) > 4)
        if not self.exists(name.lock, name.queue, name.alive, name.grants):
            return [1, name.enter(token, ttl_ms), ttl_ms, 0]
        if name.has_tombstone(token):
            return [-1]
        # Whatever could be of another type is looked at before anything is written.
        name.look_at_all()
        is_queued = name.is_queued(token)
        if name.holds(token):
            return name.confirm_holder(ttl_ms)
        name.forget_unless_granted(token)
        name.drop_ended()
        name.refuse_holders_of_another_kind()
        if is_queued and alive_ms:
            name.set_liveness(token, alive_ms)
        entered = name.let_in(inboxes, own_client_id=None, own_life_ms=ttl_ms)
        if token not in entered and not self.exists(name.queue) and name.has_room_for(token):
            entered[token] = name.enter(token, ttl_ms)
        name.note_strictest(has_entered=bool(entered))
        if token not in entered and not name.is_cut:
            name.refuse_head_of_another_kind()
        name.purge()
        if token in entered:
            name.wake_newest_if_cut(inboxes)
            return [1, entered[token], ttl_ms, 0]
        if alive_ms:
            if not is_queued:
                name.set_liveness(token, alive_ms)
            name.enqueue(token, is_queued=is_queued)
        return name.refusal_of_many(token)

    def _shared_release(self, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
        token, how, inboxes, client_id = args
        name = _Shared(self, keys, token)
        if how == b"0" and not self.exists(name.queue, name.alive):
            return [name.remove_holder(token)]
        wrong = name.error_of_lock()
        was_ours = wrong is None and name.end_ms(token) is not None
        if error := name.error_of_sides():
            if not was_ours or how == b"r":
                raise error
            return [name.remove_holder(token)]
        name.leave(token)
        if how == b"1":
            name.set_tombstone(token)
        if wrong:
            raise wrong
        if how == b"r":
            was_ours = name.holds(token)
            if was_ours:
                self.add(name.grants, b"+" + token, 0)
        else:
            name.remove_holder(token)
        name.drop_ended()
        entered = name.let_in(inboxes, own_client_id=client_id, own_life_ms=0)
        name.note_strictest(has_entered=bool(entered))
        told = [member for member in entered if _client_id(member) == client_id]
        reply: Reply = [int(was_ours), *told]
        if woken := name.wake_newest_if_cut(inboxes, own_client_id=client_id):
            reply.append(woken)
        return reply

    def _shared_discard(self, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
        was_there = args[0] in self.members(keys[0]).scores
        self.remove(keys[0], args[0])
        return [int(was_there)]

    def _shared_extend(self, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
        token, ttl_ms, fencing_token = args[0], int(args[1]), int(args[2])
        name = _Shared(self, (keys[0], b"", b"", b"", keys[1]), token)
        if not name.holds(token) or name.fencing_token(token) != fencing_token:
            return [0]
        return [1, name.live_holder(ttl_ms)]

    def _shared_confirm(self, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
        token, ttl_ms, fencing_token, reads = args[0], int(args[1]), int(args[2]), args[3] == b"1"
        name = _Shared(self, (keys[0], keys[1], b"", b"", keys[2]), token)
        if not name.holds(token):
            self.remove(name.grants, token)
            self.remove(name.grants, b"+" + token)
            return [0]
        if fencing_token:
            if name.last_fencing_token() < fencing_token:
                self.put(name.fence, b"%d" % fencing_token, FENCE_MS)
            self.add(name.grants, token, fencing_token)
        if reads:
            self.add(name.grants, b"+" + token, 0)
        return [1, name.live_holder(ttl_ms)]

    def _holders(self, lock: bytes, grants: bytes) -> tuple[bytes, int, list[Reply]]:
        value, granted = self._readable(lock), self._readable(grants).scores
        if not value:
            return super()._holders(lock, grants)
        if not _ASKS.search(next(iter(value))[0]):
            return b"zset", 0, []
        living: list[Reply] = [
            [
                b"%s/%d" % (each, granted.get(each, 0)),
                left_ms,
                int(each[-1:] == b"w" and b"+" + each in granted),
            ]
            for each, left_ms in ((each, int(end_ms) - self.now_ms) for each, end_ms in value)
            if left_ms > 0
        ]
        return b"", len(living) if len(living) < HOLDERS_TOLD else len(value), living[:HOLDERS_TOLD]


class _Shared(_Name):
    """The five keys of one name, for the length of one script that *token* asks for."""

    __slots__ = ("_is_noted", "_most", "_note", "_strictest", "grants", "is_cut", "reads", "token")

    def __init__(
        self, server: Model, keys: Sequence[bytes], token: bytes, *, reads: bool = False
    ) -> None:
        super().__init__(server, keys[:4])
        self.grants = keys[4]
        self.token = token
        self.reads = reads
        self.is_cut = False  # There may be more to do than one call does.
        # The strictest holder, and how many it bears.
        self._strictest: bytes | None = None
        self._most = math.inf
        self._note: tuple[bytes, float] | None = None
        self._is_noted = False

    # Who holds.

    def look_at_all(self) -> None:
        for key in (self.lock, self.grants, self.queue):
            self._server.members(key)
        self.last_fencing_token()

    def look_at_holders(self) -> None:
        first = self._server.members(self.lock).first()
        if first is not None and _ASKS.search(first) is None:
            raise ServerError("WRONGTYPE The key holds something else")

    def error_of_lock(self) -> ServerError | None:
        try:
            self._server.members(self.lock)
        except ServerError as error:
            return error
        return None

    def error_of_sides(self) -> ServerError | None:
        try:
            self._server.members(self.grants)
        except ServerError as error:
            return error
        return self.error_of_side_keys(self.token)

    def end_ms(self, member: bytes) -> float | None:
        return self._server.members(self.lock).scores.get(member)

    def fencing_token(self, member: bytes) -> int | None:
        found = self._server.members(self.grants).scores.get(member)
        return None if found is None else int(found)

    def holds(self, member: bytes) -> bool:
        end_ms, granted = self.end_ms(member), self.fencing_token(member)
        return end_ms is not None and granted is not None and end_ms > self._server.now_ms

    def value_of(self, member: bytes) -> bytes:
        return b"%s/%d" % (member, self.fencing_token(member) or 0)

    def confirm_holder(self, ttl_ms: int) -> Reply:
        self.leave(self.token)
        left_ms = self.live_holder(ttl_ms)
        return [1, self.fencing_token(self.token), left_ms, 1]

    def live_holder(self, ttl_ms: int) -> int:
        """Never a shorter life; what is left, ms."""
        now_ms = self._server.now_ms
        end_ms = self.end_ms(self.token)
        assert end_ms is not None
        left_ms = int(end_ms) - now_ms
        if left_ms >= ttl_ms:
            return left_ms
        self._server.add(self.lock, self.token, now_ms + ttl_ms)
        self._keep_holders(ttl_ms)
        return ttl_ms

    def remove_holder(self, member: bytes) -> int:
        """Whether it was there, dead or alive."""
        was_there = self.end_ms(member) is not None
        self._server.remove(self.lock, member)
        try:
            self._server.remove(self.grants, member)
            self._server.remove(self.grants, b"+" + member)
        except ServerError:
            pass  # Nobody can be kept there.
        return int(was_there)

    def forget_unless_granted(self, member: bytes) -> None:
        if self.fencing_token(member) is None:
            self._server.remove(self.lock, member)

    def drop_ended(self) -> None:
        self.look_at_holders()
        ended = self._server.members(self.lock).up_to(self._server.now_ms, DEAD_MAX)
        self.is_cut = len(ended) == DEAD_MAX
        for member in ended:
            self.remove_holder(member)
        if not self._server.members(self.lock):
            self._server.drop(self.grants)
        self._look_at_note()

    # Who may enter.

    def limit_of(self, member: bytes) -> float:
        """How many holders it bears; 0: it is of another kind than the caller."""
        asks = _ASKS.search(member)
        if asks is None or bool(asks[3]) != self.is_semaphore():
            return 0
        if asks[3]:
            return int(asks[3])
        if asks[2] and self._has_downgraded(member):
            return math.inf
        return 1 if asks[2] else math.inf

    def _has_downgraded(self, member: bytes) -> bool:
        if self.reads and member == self.token:
            return True
        return b"+" + member in self._server.members(self.grants).scores

    def is_semaphore(self) -> bool:
        asks = _ASKS.search(self.token)
        assert asks is not None
        return bool(asks[3])

    def _look_at_note(self) -> None:
        """It counts if nobody has entered since: its score is minus the last fencing token."""
        if self.is_semaphore() and len(self._server.members(self.lock)) > UNNOTED_MAX:
            self._note = next(iter(self._server.members(self.grants)), None)
        self._is_noted = self._note is not None and self._note[1] == -self.last_fencing_token()
        if self._note is not None and self._is_noted:
            self._note_limit(self._note[0][1:])
        else:
            self._look_at_all()

    def _look_at_all(self) -> None:
        """The smallest of those inside; of readers and writers, the first stands for all."""
        members = [member for member, _ in self._server.members(self.lock)]
        self._strictest, self._most = None, math.inf
        for member in members if self.is_semaphore() else members[:1]:
            self._note_limit(member)

    def _note_limit(self, member: bytes) -> None:
        if self.limit_of(member) < self._most:
            self._strictest, self._most = member, self.limit_of(member)

    def has_room_for(self, member: bytes) -> bool:
        inside, limit = len(self._server.members(self.lock)), self.limit_of(member)
        if self._is_noted and self._most <= inside < limit:
            assert self._strictest is not None
            if self.end_ms(self._strictest) is None:
                self._is_noted = False
                self._look_at_all()
        return inside < min(self._most, limit)

    def note_strictest(self, *, has_entered: bool) -> None:
        """For the next call, which then need not look at all who are inside."""
        last = self.last_fencing_token()
        is_new = has_entered or (self._note is not None and not self._is_noted)
        is_large = len(self._server.members(self.lock)) > UNNOTED_MAX
        if not (is_new and is_large and self._strictest and self._most > 0 and last > 0):
            return
        for member, score in tuple(self._server.members(self.grants)):
            if score < 0:
                self._server.remove(self.grants, member)
        self._server.add(self.grants, b"<" + self._strictest, float(f"{-last:.0f}"))

    def refuse_holders_of_another_kind(self) -> None:
        if self._most == 0:
            raise ServerError("WRONGTYPE The name is locked as something else")

    def refuse_head_of_another_kind(self) -> None:
        head = self._server.members(self.queue).first()
        if head is not None and self.limit_of(head) == 0:
            raise ServerError("WRONGTYPE The name is locked as something else")

    def enter(self, member: bytes, life_ms: int) -> int:
        fencing_token = self._next_fencing_token()
        self._server.add(self.lock, member, self._server.now_ms + life_ms)
        self._server.add(self.grants, member, fencing_token)
        if self.reads and member == self.token:
            self._server.add(self.grants, b"+" + member, 0)
        self.leave(member)
        self._note_limit(member)
        self._keep_holders(life_ms)
        return fencing_token

    def let_in(
        self, inboxes: bytes, *, own_client_id: bytes | None, own_life_ms: int
    ) -> dict[bytes, int]:
        """Head after head while there is room; who entered, with its fencing token."""
        entered: dict[bytes, int] = {}
        for _ in range(LET_IN_MAX):
            head, left_ms = self._head()
            if head is None:
                return entered
            if left_ms <= 0 or self.end_ms(head) is not None:
                self.leave(head)
                continue
            if not self.has_room_for(head):
                return entered
            entered[head] = self.enter(head, own_life_ms if head == self.token else left_ms)
            if head != self.token and _client_id(head) != own_client_id:
                self.tell(inboxes, head)
        self.is_cut = True
        return entered

    def wake_newest_if_cut(
        self, inboxes: bytes, *, own_client_id: bytes | None = None
    ) -> bytes | None:
        """By message, but for a waiter of our own client: that one is returned."""
        newest = self._server.members(self.queue).last()
        if newest is None or not self.is_cut:
            return None
        if _client_id(newest) == own_client_id:
            return newest
        self.wake_newest(inboxes)
        return None

    def set_liveness(self, token: bytes, alive_ms: int) -> None:
        assert alive_ms <= LIVENESS_MS_MAX
        super().set_liveness(token, alive_ms)
        self.keep_lives(SIDE_KEYS_MS)

    def refusal_of_many(self, token: bytes) -> Reply:
        waiters = self._server.members(self.queue)
        place = waiters.rank(token) if token in waiters.scores else -1
        value, left_ms = b"", -2
        for member, end_ms in () if self.is_cut else self._server.members(self.lock):
            value, left_ms = self.value_of(member), int(end_ms) - self._server.now_ms
            break
        return [0, value, left_ms, place, len(waiters)]

    def _keep_holders(self, life_ms: int) -> None:
        for key in (self.lock, self.grants):
            self._server.live_at_least(key, life_ms)
