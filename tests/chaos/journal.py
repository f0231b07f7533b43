"""Per-worker event logs that survive a SIGKILL.

Each event is one unbuffered line, so the journal is complete up to the moment a process is killed
or stopped. Timestamps are nanoseconds on the library's clock, which all processes share.
"""

from __future__ import annotations

import dataclasses
import os
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.internals import NS_PER_S, Interval, _clock

NEVER_NS = 1 << 62


def now_ns() -> int:
    return round(_clock.now() * NS_PER_S)


def to_ns(instant: float) -> int:
    return round(instant * NS_PER_S)


class JournalWriter:
    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_APPEND | os.O_CREAT | os.O_WRONLY, 0o600)

    def write(self, *fields: object) -> None:
        line = " ".join(map(str, fields)).replace("\n", "; ")
        os.write(self._file, line.encode() + b"\n")


@dataclass(frozen=True, slots=True)
class HoldInterval(Interval):
    """One execution of the critical section. The interval ends no later than the lease deadline.

    Attributes:
        requested_ns: When the acquisition began.
        deadline_ns: The last lease deadline that the body saw.
        body_ended_ns: When the body finished or was interrupted.
        end_reason: `done`, `cancelled` or `lost:<reason>`. If the body never ended, `killed` or
            `open`.
        task: The number of the task within its worker.
        exit_reason: The error that the `async with` block raised, if any.
        exit_ns: When the block raised that error.
    """

    requested_ns: int = 0
    deadline_ns: int = NEVER_NS
    body_ended_ns: int = 0
    end_reason: str = "done"
    task: int = 0
    exit_reason: str = ""
    exit_ns: int = 0

    @property
    def was_lost(self) -> bool:
        """Whether the holder saw its lease lost, other than by expiry without extension."""
        reasons = {self.end_reason, self.exit_reason} - {"lost:EXPIRED"}
        return any(reason.startswith("lost:") for reason in reasons)


@dataclass(frozen=True, slots=True)
class WaitInterval:
    worker: int
    task: int
    start_ns: int
    end_ns: int
    was_granted: bool


@dataclass
class WorkerLog:
    """The parsed journal of one worker.

    Attributes:
        outcomes: The number of acquisitions and critical sections with each outcome.
        lags: The (start, end) periods in which the event loop did not run.
        is_closed: Whether the worker shut down on request.
    """

    worker: int
    holds: list[HoldInterval] = field(default_factory=list)
    waits: list[WaitInterval] = field(default_factory=list)
    lags: list[tuple[int, int]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    outcomes: Counter[str] = field(default_factory=Counter)
    is_ready: bool = False
    is_closed: bool = False

    def lag_ns(self, start_ns: int, end_ns: int) -> int:
        """Return how long the event loop did not run between `start_ns` and `end_ns`."""
        return sum(
            max(0, min(lag_end_ns, end_ns) - max(lag_start_ns, start_ns))
            for lag_start_ns, lag_end_ns in self.lags
        )


def journal_path(folder: Path, worker: int) -> Path:
    return folder / f"worker-{worker}"


def read_journal(path: Path, worker: int, *, killed_ns: int | None = None) -> WorkerLog:
    parser = _JournalParser(WorkerLog(worker))
    if path.exists():
        *lines, _ = path.read_text().split("\n")  # The last item is empty or incomplete.
        for line in lines:
            parser.parse_line(line)
    parser.finish(killed_ns)
    return parser.log


class _JournalParser:
    """Builds a `WorkerLog` line by line, tracking which tasks are waiting or holding."""

    def __init__(self, log: WorkerLog) -> None:
        self.log = log
        self._waiting: dict[int, int] = {}
        # Task -> (request time, entry time, fencing token, deadline).
        self._holding: dict[int, tuple[int, int, int, int]] = {}

    def parse_line(self, line: str) -> None:
        if not self._parse_lock_event(line.split(" ")):
            self._parse_worker_event(line.split(" "))

    def _parse_lock_event(self, fields: list[str]) -> bool:
        """Parse an acquisition or critical section event. Return False for any other event."""
        match fields:
            case ["want", task, instant]:
                self._waiting[int(task)] = int(instant)
            case ["enter", task, instant, token, deadline]:
                requested_ns = self._end_wait(int(task), int(instant), was_granted=True)
                self._holding[int(task)] = requested_ns, int(instant), int(token), int(deadline)
            case ["extended", task, deadline]:
                requested_ns, enter_ns, token_seen, _ = self._holding[int(task)]
                self._holding[int(task)] = requested_ns, enter_ns, token_seen, int(deadline)
            case ["leave", task, instant, deadline, reason]:
                self._end_hold(int(task), int(instant), int(deadline), reason)
            case ["quit", task, instant, reason]:
                self._end_wait(int(task), int(instant), was_granted=False)
                self.log.outcomes[reason] += 1
            case _:
                return False
        return True

    def _parse_worker_event(self, fields: list[str]) -> None:
        match fields:
            case ["exit", task, instant, reason]:
                self._record_exit(int(task), int(instant), reason)
            case ["lag", since, to]:
                self.log.lags.append((int(since), int(to)))
            case ["error", *message]:
                self.log.errors.append(" ".join(message))
            case ["ready"]:
                self.log.is_ready = True
            case ["closed"]:
                self.log.is_closed = True
            case _:
                raise ValueError(f"invalid journal line: {fields}")

    def finish(self, killed_ns: int | None) -> None:
        """End the open intervals at `killed_ns`, or at `NEVER_NS` if there was no kill."""
        end_ns = NEVER_NS if killed_ns is None else killed_ns
        for task in tuple(self._holding):
            deadline_ns = self._holding[task][3]
            self._end_hold(task, end_ns, deadline_ns, "open" if killed_ns is None else "killed")
        for task in tuple(self._waiting):
            self._end_wait(task, end_ns, was_granted=False)

    def _end_hold(self, task: int, body_ended_ns: int, deadline_ns: int, reason: str) -> None:
        requested_ns, enter_ns, token, _ = self._holding.pop(task)
        self.log.outcomes[reason] += 1
        self.log.holds.append(
            HoldInterval(
                worker=self.log.worker,
                enter_ns=enter_ns,
                leave_ns=max(enter_ns, min(body_ended_ns, deadline_ns)),
                fencing_token=token,
                was_killed=reason == "killed",
                requested_ns=requested_ns,
                deadline_ns=deadline_ns,
                body_ended_ns=body_ended_ns,
                end_reason=reason,
                task=task,
            )
        )

    def _record_exit(self, task: int, exit_ns: int, reason: str) -> None:
        self.log.outcomes[f"exit:{reason}"] += 1
        holds = self.log.holds
        last = next(n for n in reversed(range(len(holds))) if holds[n].task == task)
        holds[last] = dataclasses.replace(holds[last], exit_reason=reason, exit_ns=exit_ns)

    def _end_wait(self, task: int, instant_ns: int, *, was_granted: bool) -> int:
        requested_ns = self._waiting.pop(task)
        self.log.waits.append(
            WaitInterval(
                self.log.worker, task, requested_ns, max(requested_ns, instant_ns), was_granted
            )
        )
        return requested_ns
