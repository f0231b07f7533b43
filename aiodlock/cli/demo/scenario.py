"""Lets processes take turns under each lock, kills one, and tells who was inside when."""

from __future__ import annotations

import secrets
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from multiprocessing import Pipe, Process
from operator import attrgetter
from typing import Final

from redis import Redis
from redis.exceptions import RedisError
from rich.console import Console
from rich.progress import BarColumn, Progress, TimeElapsedColumn

from aiodlock import LostReason
from aiodlock._backends import is_redis
from aiodlock._backends.redis.keys import keys_of
from aiodlock.cli.demo.locks import IN_SQL, LOCKS, TTL_S
from aiodlock.cli.demo.worker import QUICK_S, Job, work
from aiodlock.cli.doctor.words import product
from aiodlock.cli.options import ExitCode, Failure
from aiodlock.cli.table import Cell, Tone, can_colour, table

NS_PER_S: Final = 1_000_000_000
_WORKERS: Final = 4
_LONG_S: Final = 1.5 * TTL_S
_INTO_ITS_JOB_S: Final = 0.3
_WATCH_S: Final = 2 * TTL_S  # Long enough for a long job, and for the ttl of a killed holder.
_LIMIT_S: Final = 60.0  # For each phase; only a demo that is stuck should reach it.


def tell(url: str, seconds: float) -> bool:
    """Show each lock on the server at *url*, then a table; whether all went as it should."""
    prefix = f"aiodlock-demo:{secrets.token_hex(4)}:"
    histories: list[list[Interval]] = []
    locks, stage = tuple(LOCKS), _stage
    if not is_redis(url):
        from aiodlock.cli.demo import postgres

        locks, stage = IN_SQL, postgres.stage
    with stage(url, prefix) as server:
        _say(
            f"{_WORKERS} processes take turns on one lock on {server}. A job lasts"
            f" {QUICK_S * 1000:g} ms, but now and then {_LONG_S:g} s, longer than the ttl of"
            f" {TTL_S:g} s. In the middle of the first long job its process is killed (SIGKILL)."
            " The same with three locks:"
        )
        with _show_progress(len(locks)) as progress:
            for number, lock in enumerate(locks, 1):
                _say(f"{number}/{len(LOCKS)}  {lock}")
                histories.append(_watched(lock, url, prefix, seconds / len(LOCKS), progress))
                progress.advance(progress.task_ids[0])
    head = ("lock", "grants", "two inside", "after the kill", "fencing tokens")
    rows = [*map(row, locks, histories)]
    print("", *table(head, rows, coloured=can_colour(sys.stdout)), "", sep="\n")
    if not is_as_promised(*rows):
        _say("This run has not shown what it should: the first two locks fail, aiodlock does not.")
        return False
    for lock, why in zip(locks, LOCKS.values(), strict=True):
        _say(f"{lock}. {why}", "- ")
    return True


@contextmanager
def _show_progress(total: int) -> Iterator[Progress]:
    """Yield a progress display with one task. It is visible only in a terminal."""
    progress = Progress(
        "{task.description}",
        BarColumn(bar_width=24),
        TimeElapsedColumn(),
        console=Console(),
        auto_refresh=False,  # A refresh thread would make it unsafe to fork the workers.
        redirect_stderr=False,
        transient=True,
    )
    progress.add_task("", total=total)
    if not (sys.stdout.isatty() and progress.console.is_interactive):
        yield progress
        return
    with progress:
        progress.console.show_cursor()  # Otherwise Ctrl-Z would leave the shell without a cursor.
        yield progress


@contextmanager
def _stage(url: str, prefix: str) -> Iterator[str]:
    """What the server is called. After this block it has no key of the demo."""
    with Redis.from_url(url) as redis:
        try:
            server = " ".join(product(redis.info("server")))
        except RedisError as error:
            raise Failure(f"the server does not answer: {error}", ExitCode.UNREACHABLE) from None
        try:
            yield server
        finally:
            with suppress(RedisError):  # Ctrl-C reaches an embedded server too.
                redis.delete(*(key for lock in LOCKS for key in keys_of(prefix, lock)))


def _watched(
    lock: str, url: str, prefix: str, seconds: float, progress: Progress
) -> list[Interval]:
    """Run the workers under `lock` for about `seconds`, and return when each one held it."""
    crew = _Crew(lock, url, prefix, progress)
    try:
        crew.until(lambda: len({stay.worker for stay in crew.history}) == _WORKERS)
        crew.assign(0, Job(_INTO_ITS_JOB_S, is_fatal=True))
        crew.until(lambda: any(stay.was_killed for stay in crew.history))
        killed_at, grants = time.monotonic(), len(crew.history)
        _say(f"     process 1 killed in the middle of its job, grants so far: {grants}")
        crew.until(_passed(_WATCH_S))
        planned, is_too_late = max(1, int(seconds / _WATCH_S) - 1), _passed(seconds + _LIMIT_S)
        # A busy machine may need more rounds than planned.
        while planned > 0 or not (_is_conclusive(lock, crew.history) or is_too_late()):
            crew.assign(1, Job(_LONG_S))
            crew.until(_passed(_WATCH_S))
            planned -= 1
        after_s, further = time.monotonic() - killed_at, len(crew.history) - grants
        found = len(overlaps(crew.history))
        _say(f"     further grants in the next {after_s:.1f} s: {further}, two inside: {found}")
    finally:
        # By leaving they would hand the lock on once more.
        for number in range(_WORKERS):
            crew.kill(number)
    return crew.history


def _is_conclusive(lock: str, history: Sequence[Interval]) -> bool:
    """Return whether *history* shows how *lock* handles both a killed holder and a long job."""
    if lock.endswith("no expiry"):
        return True  # Nothing happens after the kill.
    _, _, two_inside, after_kill, _ = row(lock, history)
    outcomes = (Tone.GOOD, Tone.BAD) if lock == "aiodlock" else (Tone.BAD,)
    return after_kill.tone is Tone.GOOD and two_inside.tone in outcomes


def _passed(seconds: float) -> Callable[[], bool]:
    end = time.monotonic() + seconds
    return lambda: time.monotonic() > end


class _Crew:
    """Processes that take turns under one lock, and who of them was inside when."""

    def __init__(self, lock: str, url: str, prefix: str, progress: Progress) -> None:
        self._progress = progress
        self.history: list[Interval] = []
        self._inside: dict[int, tuple[int, int | None]] = {}
        self._workers = []
        for _ in range(_WORKERS):
            ours, theirs = Pipe()
            worker = Process(target=work, args=(lock, url, prefix, theirs), daemon=True)
            worker.start()
            self._workers.append((worker, ours))

    def until(self, is_so: Callable[[], bool]) -> None:
        """Read the workers' reports and update the progress display until `is_so()` is true."""
        is_too_late = _passed(_LIMIT_S)
        while not is_so():
            if is_too_late():
                raise Failure("the demo does not get on: is this machine too busy?", 1)
            time.sleep(0.05)
            for number in range(_WORKERS):
                self._hear(number)
            grants, inside = len(self.history) + len(self._inside), len(self._inside)
            status = f"{grants:9} grants  {inside} inside  {len(overlaps(self.history)):3} overlaps"
            self._progress.update(self._progress.task_ids[0], description=status, refresh=True)

    def assign(self, number: int, job: Job) -> None:
        """Queue *job* for worker *number*."""
        self._workers[number][1].send(job)

    def kill(self, number: int) -> None:
        """SIGKILL it, and take down all that it said before."""
        self._workers[number][0].kill()
        self._workers[number][0].join()
        with suppress(Failure):
            self._hear(number)
        if number in self._inside:  # Its entry is the last step that it is known to have taken.
            self._leave(number, self._inside[number][0])

    def _hear(self, number: int) -> None:
        words = self._workers[number][1]
        with suppress(EOFError, ConnectionError):  # It was killed.
            while words.poll():
                match words.recv():
                    case int(at_ns):
                        self._leave(number, at_ns)
                    case ("killed", at_ns):
                        self._leave(number, at_ns, was_killed=True)
                    case LostReason() as reason:
                        _say(
                            f"     process {number + 1} lost its lease ({reason.name}) and stopped"
                        )
                    case str(why):
                        raise Failure(f"process {number + 1} crashed: {why}", 1)
                    case entry:
                        self._inside[number] = entry

    def _leave(self, number: int, at_ns: int, *, was_killed: bool = False) -> None:
        enter_ns, token = self._inside.pop(number)
        self.history.append(Interval(number, enter_ns, at_ns, token, was_killed))


@dataclass(frozen=True, slots=True)
class Interval:
    """One stay of one worker inside the section: from its grant until it left or was killed.

    Its instants are of CLOCK_MONOTONIC, which all processes of one machine share.
    """

    worker: int
    enter_ns: int
    leave_ns: int
    fencing_token: int | None = None
    was_killed: bool = False


def overlaps(history: Iterable[Interval]) -> list[tuple[Interval, Interval]]:
    """Each entry that found somebody inside, behind whom it found.

    An entry at the very instant of a leave is none: the section was handed over.
    """
    found: list[tuple[Interval, Interval]] = []
    last: Interval | None = None  # Of those entered so far, the one that stays longest.
    for stay in sorted(history, key=attrgetter("enter_ns")):
        if last and stay.enter_ns < last.leave_ns:
            found.append((last, stay))
        last = max(last or stay, stay, key=attrgetter("leave_ns"))
    return found


def out_of_order(history: Iterable[Interval]) -> list[tuple[Interval, Interval]]:
    """Neighbours by entry whose fencing tokens do not grow; one without a token has 0."""
    return [
        (earlier, later)
        for earlier, later in pairwise(sorted(history, key=attrgetter("enter_ns")))
        if (earlier.fencing_token or 0) >= (later.fencing_token or 0)
    ]


def row(lock: str, history: Sequence[Interval]) -> list[Cell]:
    """What the table says of *lock*, under which a holder was killed."""
    found = len(overlaps(history))
    was_tried = any(stay.leave_ns - stay.enter_ns > TTL_S * NS_PER_S for stay in history)
    killed_ns = min((stay.leave_ns for stay in history if stay.was_killed), default=inf)
    next_ns = min((stay.enter_ns for stay in history if stay.enter_ns > killed_ns), default=inf)
    has_tokens = any(stay.fencing_token for stay in history)
    return [
        Cell(lock),
        Cell(str(len(history))),
        Cell(str(found), Tone.BAD if found else Tone.GOOD if was_tried else Tone.PLAIN),
        Cell(f"next after {(next_ns - killed_ns) / NS_PER_S:.2f} s", Tone.GOOD)
        if next_ns < inf
        else Cell(f"{_WORKERS - 1} stuck", Tone.BAD),
        Cell("out of order" if has_tokens else "none")
        if out_of_order(history)
        else Cell("in order", Tone.GOOD),
    ]


def is_as_promised(no_expiry: list[Cell], unchecked: list[Cell], ours: list[Cell]) -> bool:
    """Whether the locks made by hand fail, and ours does not.

    The former are the judge's control: if it finds nothing wrong with them, its word on ours is
    worth nothing.
    """
    is_control_bad = no_expiry[3].tone is unchecked[2].tone is Tone.BAD
    return is_control_bad and all(cell.tone is Tone.GOOD for cell in ours[2:])


def _say(text: str, bullet: str = "") -> None:
    """Print `text`, wrapped. While the progress bar is visible, rich puts it above the bar."""
    rest = " " * len(bullet)
    print(textwrap.fill(text, 79, initial_indent=bullet, subsequent_indent=rest), flush=True)
