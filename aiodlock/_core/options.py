"""Lock options and their defaults."""

from __future__ import annotations

import enum
import math
import numbers
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, TypedDict

from .validation import to_float, validate_wait_timeout


class Unset(enum.Enum):
    """The type of `UNSET`, which selects the inherited default where None means no limit."""

    UNSET = "the default"


UNSET: Final = Unset.UNSET


@dataclass(frozen=True, slots=True)
class Backoff:
    """Waiting by polling, with growing pauses.

    Pause k (from 0) lasts `min(maximum, initial * factor**k)` seconds times a random number in
    [1 - jitter, 1].

    Args:
        initial: Seconds, more than 0.
        factor: At least 1.
        maximum: Seconds, at least *initial*.
        jitter: Share of a pause that is random, 0 to 1.

    Raises:
        TypeError, ValueError: An argument is not a number, or out of its range.

    Source: "Exponential Backoff And Jitter" (AWS Architecture Blog).
    """

    initial: float = 0.05
    factor: float = 2.0
    maximum: float = 1.0
    jitter: float = 0.5

    def __post_init__(self) -> None:
        for field in ("initial", "factor", "maximum", "jitter"):
            value = getattr(self, field)
            if isinstance(value, bool) or not isinstance(value, numbers.Real):
                raise TypeError(f"Backoff.{field} must be a number; got {value!r}")
            if not math.isfinite(to_float(value)):
                raise ValueError(f"Backoff.{field} must be finite; got {value!r}")
        if not self.initial > 0:
            raise ValueError(f"Backoff.initial must be greater than 0; got {self.initial!r}")
        if not self.factor >= 1:
            raise ValueError(f"Backoff.factor must be at least 1; got {self.factor!r}")
        if not self.maximum >= self.initial:
            raise ValueError(
                f"Backoff.maximum must be at least Backoff.initial; got {self.maximum!r}"
            )
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"Backoff.jitter must be between 0 and 1; got {self.jitter!r}")

    def pause(self, k: int, chance: float) -> float:
        """Seconds of pause *k*; *chance* is a random number in [0, 1)."""
        try:
            max_delay = min(self.maximum, self.initial * self.factor**k)
        except OverflowError:
            max_delay = self.maximum
        return max_delay * (1 - self.jitter * chance)


DEFAULT_BACKOFF: Final = Backoff()


class SharedLockOptions(TypedDict, total=False):
    """The options of `LockClient.reader`, `writer` and `semaphore`."""

    ttl: float | None
    wait_timeout: float | Unset | None
    auto_extend: bool
    retry: Backoff | None
    on_lost: Literal["cancel", "raise"]
    max_hold: float | None


class LockOptions(SharedLockOptions, total=False):
    """The options of `LockClient.lock`."""

    reentrant: bool
    hold_at_least: float | None


class ResolvedOptions(NamedTuple):
    """The options of a lock, checked."""

    ttl: float
    wait_timeout: float | None
    auto_extend: bool
    retry: Backoff | None
    on_lost: Literal["cancel", "raise"]
    max_hold: float | None
    request_timeout: float
    hold_at_least: float | None = None
    is_standby: bool = False  # To wait is what it is for: however long, whatever the server does.


def resolve_wait_timeout(wait_timeout: float | Unset | None, default: float | None) -> float | None:
    """*wait_timeout* if it is one, *default* where none was given."""
    return default if wait_timeout is UNSET else validate_wait_timeout(wait_timeout)
