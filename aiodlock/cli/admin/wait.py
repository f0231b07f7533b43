"""`aiodlock wait`: until a name is free, without taking it."""

from __future__ import annotations

import argparse
import asyncio
import logging
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final

from aiodlock import ServerUnreachable
from aiodlock._core.acquire import SILENCE_S
from aiodlock.cli.admin.formatting import (
    Look,
    as_json,
    check_is_lock,
    check_name,
    holder_of,
    in_words,
    print_json,
    say,
)
from aiodlock.cli.options import (
    ExitCode,
    Failure,
    add_connection_options,
    check_not_around_us,
    log,
    seconds,
    speak,
)
from aiodlock.cli.terminal import quoted, span

if TYPE_CHECKING:
    from aiodlock.cli.admin.queries import Site

_PATIENCE_S: Final = 30.0
"""How long a server may be silent; a failover takes less."""


def add_to(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `wait` to the command line."""
    parser = subparsers.add_parser(
        "wait",
        help="wait until a name is free, without taking it",
        description="Waits until nobody holds a name and nobody waits for it, without taking it:"
        " somebody may hold it a moment later. (To do something while nobody else does, use"
        " `aiodlock run`.) It asks again every 0.1 to 2 s, the less often the more time is left.",
        epilog="Exit code: 0 it is free; 75 it is not, in time; 64 usage, 69 no answer for 30 s, 70"
        " its key is no lock, 77 the server forbids it.",
    )
    parser.add_argument("name", metavar="NAME", help="what is locked")
    parser.add_argument(
        "-w",
        "--wait",
        type=seconds,
        metavar="SECONDS",
        help="wait so long at most; 0: ask once. Default: for ever",
    )
    parser.add_argument("--json", action="store_true", help="say it as JSON, on stdout")
    add_connection_options(parser)
    parser.set_defaults(run=_run)


def pause_s(look: Look | None) -> float:
    """How long to wait before asking again: a release may come at any time, the end at its own.

    None: the server is silent.
    """
    if look is None:
        return 0.5
    if not look.standing.holders:
        return 0.1  # Soon the first waiter has it.
    left = look.standing.holders[0].ttl_left
    return 2.0 if left is None else min(left + 0.005, max(0.1, min(2.0, left / 15)))


def _run(args: argparse.Namespace) -> int:
    speak(args)
    return asyncio.run(_wait(args))


async def _wait(args: argparse.Namespace) -> int:
    check_name(args.name)
    started = time.monotonic()
    async with AsyncExitStack() as stack:
        look = await _Waiting(stack, args, started).until_free()
    waited = time.monotonic() - started
    if args.json:
        found: dict[str, Any] = {"free": look.is_free, "waited": waited}
        print_json(found | as_json(look))
    return _ended(args, look, waited)


class _Waiting:
    def __init__(self, stack: AsyncExitStack, args: argparse.Namespace, started: float) -> None:
        self._stack = stack
        self._site: Site | None = None
        self._args = args
        self._end = float("inf") if args.wait is None else started + args.wait
        self._heard_at = started
        self._told: str | None = None  # Of which owner.
        self._told_of_silence = False

    async def until_free(self) -> Look:
        """What stood there last: nothing, or what does when the time is over.

        Raises:
            Failure: It is no lock, or one that ends after us, so that it cannot become free.
        """
        # Bound: until it is free, or the time is over, or nobody has answered for 30 s.
        while True:
            look = await self._asked()
            now = time.monotonic()
            if look is not None:
                check_is_lock(look)
                if look.is_free or now >= self._end:
                    return look
                check_not_around_us(look.name, (holder_of(each) for each in look.standing.holders))
                self._tell(look)
            await asyncio.sleep(min(pause_s(look), max(0.0, self._end - now)))

    async def _asked(self) -> Look | None:
        """What stands there; None: nobody answered, and there is time to ask again."""
        from aiodlock.cli.admin.queries import site_of

        try:
            if self._site is None:
                self._site = await self._stack.enter_async_context(site_of(self._args))
            look = await self._site.look(self._args.name)
        except (ServerUnreachable, Failure) as error:
            is_other = isinstance(error, Failure) and error.exit_code != ExitCode.UNREACHABLE
            if is_other or time.monotonic() >= min(self._end, self._heard_at + _PATIENCE_S):
                raise
            is_long = time.monotonic() >= self._heard_at + SILENCE_S
            level = logging.WARNING if is_long and not self._told_of_silence else logging.INFO
            self._told_of_silence = self._told_of_silence or is_long
            log.log(level, "%s; asking again", error)
            return None
        self._heard_at = time.monotonic()
        return look

    def _tell(self, look: Look) -> None:
        """Once; of each further holder if more is to be said."""
        owner = look.standing.holders[0].owner if look.standing.holders else ""
        if self._told is None:
            say(self._args, f"waiting for {quoted(look.name)}: {in_words(look)}")
        elif owner != self._told:
            log.info("%s is now %s", quoted(look.name), in_words(look))
        self._told = owner


def _ended(args: argparse.Namespace, look: Look, waited: float) -> int:
    name = quoted(args.name)
    if look.is_free:
        say(args, f"{name} is free, after {span(waited)}")
        return 0
    say(args, f"{name} is not free after {span(waited)}: {in_words(look)}")
    return ExitCode.CONFLICT
