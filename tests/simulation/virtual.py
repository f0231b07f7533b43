"""Puts the clock, the chance, the client ids of aiodlock under the seed."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import sys
import warnings
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from tests.simulation.scheduler import HostLoop
from tests.support.internals import _acquire, _clock, _controller, _tokens, _watchdog


class SeededRandom(random.Random):
    """What aiodlock draws from: in place of its modules `random` and `secrets`."""

    def token_hex(self, count: int) -> str:
        return f"{self.getrandbits(count * 8):0{count * 2}x}"

    def token_bytes(self, count: int) -> bytes:
        return self.randbytes(count)


def host_now() -> float:
    """The clock of deadlines of the host whose loop runs."""
    loop = asyncio._get_running_loop()
    return loop.host.now() if isinstance(loop, HostLoop) else 0.0


@contextmanager
def deterministic_environment(seed: int) -> Iterator[list[str]]:
    """What aiodlock does depends on *seed* only; brings what was raised where nobody listens.

    Sets of waits and of leases are walked in an order that the process does not choose.
    """
    rng = SeededRandom(f"product {seed}")
    errors: list[str] = []

    def record_unraisable(unraisable: Any) -> None:
        errors.append(f"{unraisable.err_msg or ''} {unraisable.exc_value!r}".strip())

    with ExitStack() as stack:
        for owner, name, value in (
            (_clock, "now", host_now),
            (_controller, "random", rng),
            (_acquire, "random", rng),
            (_watchdog, "random", rng),
            (_tokens, "secrets", rng),
            (
                _acquire.QueuedAcquireLoop,
                "__hash__",
                lambda wait: _stable_hash(wait.acquisition.token),
            ),
            # Its token changes from try to try.
            (
                _acquire.RetryAcquireLoop,
                "__hash__",
                lambda retry_wait: hash(retry_wait._started_at),
            ),
            (sys, "unraisablehook", record_unraisable),
            (logging.getLogger("aiodlock"), "disabled", True),
            (logging.getLogger("asyncio"), "disabled", True),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        stack.enter_context(warnings.catch_warnings())
        warnings.simplefilter("ignore", ResourceWarning)  # Users here do throw leases away.
        stack.callback(gc.enable)
        gc.disable()
        yield errors


def _stable_hash(token: str) -> int:
    return zlib.crc32(token.encode())
