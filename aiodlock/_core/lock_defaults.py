"""Validates the options of a lock, and fills in its client's defaults."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, Literal

from .base import clock, validation
from .base.keywords import make_keyword_error
from .base.validation import describe_value
from .holding.long_hold import allows_long_hold
from .interface.factory import BackendFactory, Feature
from .options import UNSET, Backoff, CommonLockOptions, ResolvedOptions, Unset, resolve_wait_timeout

DEFAULT_TTL_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class LockDefaults:
    """A client's settings. Without a `factory`, every backend's options are accepted."""

    factory: BackendFactory | None = None
    ttl: float = DEFAULT_TTL_S
    max_hold: float | None = None
    wait_timeout: float | None = None
    request_timeout: float = math.inf

    def check(
        self, options: Mapping[str, Any], allowed: type = CommonLockOptions
    ) -> ResolvedOptions:
        """Resolve a method's `**options`, which must be keys of the TypedDict `allowed`."""
        if unknown := options.keys() - allowed.__annotations__.keys():
            raise make_keyword_error(unknown)
        return self.resolve(**options)

    def resolve(
        self,
        *,
        ttl: float | timedelta | None = None,
        wait_timeout: float | timedelta | Unset | None = UNSET,
        auto_extend: bool = True,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | timedelta | Unset | None = UNSET,
        label: str | None = None,
        reentrant: bool = False,
        min_hold: float | timedelta | None = None,
    ) -> ResolvedOptions:
        """Validate the options of a lock, and fill in the client's defaults."""
        ttl = None if ttl is None else validation.validate_ttl("ttl", ttl)
        if ttl is not None and self.factory is not None:
            self.factory.check_ttl(ttl)
        if not isinstance(auto_extend, bool):
            raise TypeError(f"auto_extend must be True or False; got {describe_value(auto_extend)}")
        if not isinstance(reentrant, bool):
            raise TypeError(f"reentrant must be True or False; got {describe_value(reentrant)}")
        own_max_hold = None
        if max_hold is UNSET:
            max_hold = self.max_hold
            _check_ttl_within_client_limit(ttl, max_hold)
        elif max_hold is not None:
            own_max_hold = validate_max_hold(max_hold, ttl)
            max_hold = own_max_hold
        ttl = self.ttl if ttl is None else ttl
        if max_hold is not None:
            ttl = min(ttl, max_hold)
        is_long_lived = max_hold == math.inf or allows_long_hold(own_max_hold)
        if retry is not None and not isinstance(retry, Backoff):
            raise TypeError(f"'retry' must be a Backoff or None; got {describe_value(retry)}")
        if min_hold is not None and self.factory is not None:
            self.factory.check_feature_supported(Feature.COOLDOWN, "min_hold")
        timeout = resolve_wait_timeout(wait_timeout, self.wait_timeout)
        try_wait_timeout = 0.0
        if wait_timeout is not UNSET and timeout:
            try_wait_timeout = timeout
        on_lost = validation.validate_on_lost(on_lost)
        min_hold = validation.validate_min_hold(min_hold, own_max_hold)
        label = None if label is None else validation.validate_label(label)
        max_hold = None if max_hold == math.inf else max_hold
        has_own_max_hold = own_max_hold not in (None, math.inf)
        # The arguments are positional, because keywords would add 1% to the time of a free lock.
        return ResolvedOptions(
            ttl,
            timeout,
            auto_extend,
            retry,
            on_lost,
            max_hold,
            self.request_timeout,
            min_hold,
            label,
            try_wait_timeout,
            is_long_lived,
            has_own_max_hold,
        )


def validate_max_hold(max_hold: float | timedelta, ttl: float | None) -> float:
    """Return `max_hold` in seconds. `ttl` is the TTL that was passed along with it, if any."""
    seconds = validation.validate_seconds("max_hold", max_hold, minimum=clock.MIN_TTL_S)
    if ttl is not None and seconds < ttl:
        raise ValueError(
            f"max_hold must be at least {ttl:g} s (the value of 'ttl'); got {seconds:g} s"
        )
    return seconds


def _check_ttl_within_client_limit(ttl: float | None, max_hold: float | None) -> None:
    if ttl is not None and max_hold is not None and ttl > max_hold:
        raise ValueError(
            f"ttl must not exceed the client's max_hold ({max_hold:g} s); got {ttl:g} s. Shorten "
            "'ttl', or give this lock its own 'max_hold' (None means no limit)"
        )
