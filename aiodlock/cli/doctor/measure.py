"""What `aiodlock doctor` measures at a server: its clock, how long a call takes, and a message."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from redis.asyncio.client import PubSub
from redis.exceptions import ResponseError

from aiodlock._backends.redis.keys import build_channel
from aiodlock._core import tokens
from aiodlock.cli.doctor.connection import ProbeConnection
from aiodlock.cli.doctor.facts import ClockOffset, format_server_error

# Of anything that is measured: at most so many, or so long.
_MAX_LATENCY_SAMPLES: Final = 30
_MAX_CLOCK_SAMPLES: Final = 5  # of the clock; the quickest one counts
_MAX_MESSAGE_SAMPLES: Final = 5
_SAMPLING_TIMEOUT_S: Final = 2.0

wall_clock = time.time


async def measure_clock(probe: ProbeConnection) -> ClockOffset | None:
    """Between two readings of our own; the quickest answer says it best."""
    readings: list[ClockOffset] = []
    deadline = time.monotonic() + _SAMPLING_TIMEOUT_S
    while len(readings) < _MAX_CLOCK_SAMPLES and time.monotonic() < deadline:
        before = wall_clock()
        reply = await probe.execute("TIME", "TIME")
        after = wall_clock()
        if reply is None:
            return None
        seconds, microseconds = reply
        midpoint = (before + after) / 2
        server_time = int(seconds) + int(microseconds) / 1e6
        readings.append(ClockOffset(server_time - midpoint, abs(after - before) / 2))
    return min(readings, key=lambda reading: reading.uncertainty_s)


async def measure_latency(probe: ProbeConnection, command: Sequence[str]) -> None:
    """How long *command* takes."""
    deadline = time.monotonic() + _SAMPLING_TIMEOUT_S
    for _ in range(_MAX_LATENCY_SAMPLES):
        started_at = time.monotonic()
        if await probe.execute(command[0], *command) is None:
            return
        probe.facts.latencies_s.append(time.monotonic() - started_at)
        if time.monotonic() > deadline:
            return


async def measure_messages(probe: ProbeConnection) -> None:
    """Whether what is published on an inbox of ours arrives."""
    probe.check_deadline()
    async with probe.subscriber.pubsub() as pubsub:
        try:
            probe.facts.message_delays_s = await _measure_message_delays(probe, pubsub)
        except ResponseError as error:
            probe.facts.message_error = format_server_error(error)


async def _measure_message_delays(probe: ProbeConnection, pubsub: PubSub) -> list[float]:
    channel = build_channel(probe.config.prefix, tokens.generate_client_id())
    timeout_s = probe.config.request_timeout
    delays: list[float] = []
    await pubsub.subscribe(channel)
    if await pubsub.get_message(timeout=timeout_s) is None:
        probe.facts.message_error = f"no answer to SUBSCRIBE within {timeout_s:g} s"
        return delays
    deadline = time.monotonic() + _SAMPLING_TIMEOUT_S
    while len(delays) < _MAX_MESSAGE_SAMPLES and time.monotonic() < deadline:
        started_at = time.monotonic()
        await probe.redis.publish(channel, "")
        if await pubsub.get_message(timeout=timeout_s) is None:
            probe.facts.message_error = f"published, but not heard within {timeout_s:g} s"
            break
        delays.append(time.monotonic() - started_at)
    return delays
