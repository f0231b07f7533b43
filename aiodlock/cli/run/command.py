"""`aiodlock run`: run a command under a lock, like `flock` across machines."""

from __future__ import annotations

import argparse
import asyncio
import functools
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn

from aiodlock import LockClient, LockError, LockTimeout, ServerUnreachable
from aiodlock.cli.errors import CommandError, ExitCode
from aiodlock.cli.options import (
    REQUEST_TIMEOUT_S,
    HelpFormatter,
    add_connection_options,
    build_client,
    configure_logging,
    detect_cluster,
    get_urls,
    log,
    to_command_error,
)

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from aiodlock import Lease, Lock

# Not on Windows, which has no such signals and no process groups that they reach.
_IS_SUPPORTED: Final = hasattr(signal.Signals, "SIGHUP")
_EXIT_INTERRUPTED = 130  # 128 + SIGINT
_USAGE = "aiodlock run [OPTION ...] NAME -- COMMAND [ARGUMENT ...]"

_DESCRIPTION = """\
Wait for the lock NAME, run COMMAND under it, and give it up when COMMAND has ended. The lock is
extended while COMMAND runs. If it is lost all the same, COMMAND is ended."""

_EPILOG = """\
COMMAND has our stdin, stdout and stderr, and our environment, AIODLOCK_URL with its password too
(`-- env -u AIODLOCK_URL COMMAND` takes it away). AIODLOCK_NAME, AIODLOCK_HOLDER and
AIODLOCK_FENCING_TOKEN, a number that grows with every grant of the lock, are added.

COMMAND runs in a process group of its own. Signals that come to aiodlock go on to it; while
aiodlock still waits they end the wait. On a loss the group gets SIGTERM, a moment later SIGKILL.
If aiodlock itself is killed, so is the group.

exit code: that of COMMAND, or 128 + n if signal n ended it (or the wait); or
   64  wrong usage
   69  the server cannot be reached
   70  NAME is in use by another kind of lock, or by no lock at all
   71  this machine lacks something: open files, processes, memory
   74  the lock was lost
   75  the lock was not got in time (-n, -w), or what -E says
   77  the server does not allow what a lock needs
  126  COMMAND cannot be executed
  127  COMMAND was not found

examples:
  aiodlock run -n nightly -- ./report.sh          on one machine; the others let it be
  aiodlock run -w 600 deploy -- ./deploy.sh v42   one after the other, in 10 minutes at most
  aiodlock run --permits 3 import -- ./load.sh a  three at once at most
  aiodlock run --every 60 clean-up -- ./clean.sh  on one of all machines, each minute"""


def add_parser(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `run` to the command line; to the list of commands only where it is possible."""
    help_options: dict[str, Any] = {"help": "run a command under a lock"} if _IS_SUPPORTED else {}
    parser = subparsers.add_parser(
        "run",
        **help_options,
        usage=_USAGE,
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=HelpFormatter,
    )
    parser.add_argument("name", metavar="NAME", help="what is locked")
    parser.add_argument(
        "command", metavar="COMMAND", nargs=argparse.REMAINDER, help="with its arguments"
    )
    parser.add_argument(
        "--every",
        type=float,
        metavar="SECONDS",
        help="run COMMAND again and again, on one machine at a time, from start to start so many"
        " seconds, at least 0.1; sooner if it failed. Start this on each machine, as a service: it"
        " goes on until a signal ends it",
    )
    _add_wait_options(parser)
    _add_hold_options(parser)
    _add_shared_lock_options(parser)
    add_connection_options(parser)
    parser.set_defaults(run=_run)


def _add_wait_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("waiting, as long as it takes unless told otherwise")
    exclusive = group.add_mutually_exclusive_group()
    exclusive.add_argument(
        "-n",
        "--no-wait",
        dest="wait",
        action="store_const",
        const=0.0,
        help="do not wait: if the lock is not free, end with exit code 75",
    )
    exclusive.add_argument(
        "-w", "--wait", type=float, metavar="SECONDS", help="wait so long at most"
    )
    group.add_argument(
        "-E",
        "--conflict-exit-code",
        type=_parse_exit_code,
        default=int(ExitCode.CONFLICT),
        metavar="N",
        help="end with N instead of 75, from 0 to 255",
    )


def _add_hold_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("holding")
    group.add_argument(
        "--ttl",
        type=float,
        default=30.0,
        metavar="SECONDS",
        help="how soon the lock is free again if this machine dies; while COMMAND runs it is"
        " extended in time. Default: %(default)g",
    )
    group.add_argument(
        "--max-hold",
        type=float,
        metavar="SECONDS",
        help="COMMAND is ended by then, as if the lock was lost; at least the ttl",
    )
    group.add_argument(
        "--hold-at-least",
        type=float,
        metavar="SECONDS",
        help="nobody gets the lock again so soon after it was got, although COMMAND may have ended:"
        " for a job that several machines start, whose clocks differ",
    )


def _add_shared_lock_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "locks that several may hold; all who use NAME must use the same kind"
    )
    exclusive = group.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--permits", type=int, metavar="N", help="at most N at once; on one server only"
    )
    exclusive.add_argument(
        "--reader", action="store_true", help="share the lock with other readers"
    )
    exclusive.add_argument(
        "--writer", action="store_true", help="have the lock alone, without readers"
    )


def _run(args: argparse.Namespace) -> int:
    if not _IS_SUPPORTED:
        _raise_usage_error("`aiodlock run` needs Linux or macOS; the other commands work here")
    configure_logging(args)
    command = _parse_command(args)
    client = build_client(args, ttl=args.ttl)
    try:
        if args.every is None:
            _build_lock(client, args)
        else:
            _build_job(client, args)
    except (TypeError, ValueError) as error:
        _raise_usage_error(str(error))
    from aiodlock.cli.run.signals import interrupt_process_group

    code = asyncio.run(_run_async(command, client, args))
    if code == _EXIT_INTERRUPTED:
        interrupt_process_group()
    return code


async def _run_async(command: list[str], client: LockClient, args: argparse.Namespace) -> int:
    """Run the command under the lock and return the exit code."""
    from aiodlock.cli.run.supervisor import run_locked, run_periodically

    urls = get_urls(args)
    # A caller that is willing to wait for the lock also waits for the server.
    should_wait_for_server = args.wait is None or args.wait > REQUEST_TIMEOUT_S
    try:
        with suppress(*[ServerUnreachable] * should_wait_for_server):
            client = await detect_cluster(client, prefix=args.prefix, ttl=args.ttl)
        if args.every is not None:
            return await run_periodically(client, _build_job(client, args), command)
        return await run_locked(client, _build_lock(client, args), command)
    except LockTimeout as error:
        log.warning("%s", error)
        return int(args.conflict_exit_code)
    except LockError as error:
        raise to_command_error(error, urls) from None


def _parse_command(args: argparse.Namespace) -> list[str]:
    command: list[str] = args.command
    # Whether argparse leaves it there depends on the version of Python.
    if command[:1] == ["--"]:
        command = command[1:]
    if not command or not command[0]:  # "": the variable that it was to come from is not set.
        _raise_usage_error(
            "no COMMAND: give it after --, as in `aiodlock run nightly -- ./report.sh`"
        )
    if command == args.command and command[0].startswith("-"):
        _raise_usage_error(
            f"{command[0]} stands behind NAME, where COMMAND begins: options come before it"
        )
    return command


def _build_job(
    client: LockClient, args: argparse.Namespace
) -> functools.partial[Coroutine[Any, Any, None]]:
    """`client.run`, which takes nothing more than the work."""
    incompatible = (args.wait, args.hold_at_least, args.permits)
    if any(option is not None for option in incompatible) or args.reader or args.writer:
        raise ValueError(
            "--every is not for -n, -w, --hold-at-least, --permits, --reader or --writer"
        )

    async def noop(lease: Lease) -> None: ...

    run = functools.partial(client.run, args.name, every=args.every, max_hold=args.max_hold)
    run(noop).close()  # It checks the arguments.
    return run


def _build_lock(client: LockClient, args: argparse.Namespace) -> Lock:
    options = {"wait_timeout": args.wait, "max_hold": args.max_hold, "on_lost": "raise"}
    if args.hold_at_least is not None and (args.permits is not None or args.reader or args.writer):
        raise ValueError(
            "--hold-at-least is not for --permits, --reader or --writer: only a lock of one holder"
            " can keep a name"
        )
    if args.permits is not None:
        return client.semaphore(args.name, permits=args.permits, **options)
    if args.reader:
        return client.reader(args.name, **options)
    if args.writer:
        return client.writer(args.name, **options)
    return client.lock(args.name, hold_at_least=args.hold_at_least, **options)


def _parse_exit_code(text: str) -> int:
    code = int(text)
    if not 0 <= code <= 255:
        raise argparse.ArgumentTypeError("must be from 0 to 255")
    return code


def _raise_usage_error(message: str) -> NoReturn:
    raise CommandError(message, ExitCode.USAGE)
