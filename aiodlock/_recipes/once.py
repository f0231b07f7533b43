"""A function that runs once for all who call it, and whose result is kept."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from .._core import clock
from .._core import tokens as names
from .._core.backend import Acquisition, Result, Run
from .._core.errors import NotAllowedError, ResultKept, ServerUnreachable
from .._core.lease import hold_of
from .._core.lock import Lock
from .._core.policy import Kind

_log = logging.getLogger("aiodlock")

_RESULT_BYTES_MAX: Final = 1_000_000


class _Once(Kind):
    """One holder, and none where a result is kept."""

    def acquisition(self, name: str, holder: str, number: int) -> Acquisition:
        return Run(name, names.owner_token(holder, number))


ONCE: Final = _Once()


class Once:
    """Makes the calls of one function.

    What is kept is `<fencing token of the run><s or b> <what dumps made>`: *loads* gets str or
    bytes, as *dumps* gave them.
    """

    def __init__(
        self,
        lock: Callable[[str], Lock],
        keep: float,
        dumps: Callable[[Any], str | bytes],
        loads: Callable[[Any], Any],
    ) -> None:
        self._lock = lock
        self._keep_ms = clock.ttl_ms(keep)
        self._dumps = dumps
        self._loads = loads

    async def __call__(self, name: str, function: Callable[[], Awaitable[Any]]) -> Any:
        """The kept result for *name*, or that of *function*, which is kept then."""
        try:
            async with self._lock(name) as lease:
                kept, result = self._serialize(name, lease.fencing_token, await function())
                lease.check()
                try:
                    await hold_of(lease).end(Result(kept, self._keep_ms))
                except (ServerUnreachable, NotAllowedError) as error:
                    _log.warning(
                        "Could not store the result of %r; retrying until its lease expires: %s",
                        name,
                        error,
                        extra={"lock_name": name},
                    )
                return result
        except ResultKept as found:
            kept = found.text
        try:
            return self._unpacked(kept)
        except Exception as error:
            error.add_note(
                f"aiodlock: loads could not read the stored result of {name!r}. If an earlier "
                "release stored it, change the name in once(), for example by adding ':v2'."
            )
            raise

    def _serialize(self, name: str, fencing_token: int, value: object) -> tuple[str, Any]:
        """Return the text to store, and the result that callers will read from it."""
        try:
            kept = f"{fencing_token}{self._packed(value)}"
            result = self._unpacked(kept)  # What cannot be read is not kept.
        except Exception as error:
            raise (TypeError if isinstance(error, TypeError) else ValueError)(
                f"The function for {name!r} has run, but once() cannot store its result, so the "
                f"next call will run it again. Check the dumps and loads arguments: {error}"
            ) from error
        return kept, result

    def _packed(self, result: object) -> str:
        """*result* as text that comes back as the same bytes."""
        dumped = self._dumps(result)
        if not isinstance(dumped, str | bytes):
            raise TypeError(f"dumps must return str or bytes; got a {type(dumped).__qualname__}")
        packed, sort = (dumped.encode(), "s") if isinstance(dumped, str) else (dumped, "b")
        if len(packed) > _RESULT_BYTES_MAX:
            raise ValueError(
                f"a result that is kept may have {_RESULT_BYTES_MAX} bytes; got {len(packed)}"
            )
        return f"{sort} {packed.decode(errors='surrogateescape')}"

    def _unpacked(self, kept: str) -> Any:
        head, _, packed = kept.partition(" ")
        dumped = packed.encode(errors="surrogateescape")
        return self._loads(dumped.decode() if head.endswith("s") else dumped)
