"""`aiodlock run` on the command line: a command under a lock, as `flock` has it for one machine."""

from __future__ import annotations

import argparse
import asyncio
import functools
import signal
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn

from aiodlock import LockClient, LockError, LockTimeout, ServerUnreachable
from aiodlock.cli.help import HelpFormatter
from aiodlock.cli.options import (
    ExitCode,
    Failure,
    add_connection_options,
    client_of,
    failure_of,
    log,
    speak,
    urls_of,
)

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from aiodlock import Lease, Lock

# Not on Windows, which has no such signals and no process groups that they reach.
_IS_POSSIBLE: Final = hasattr(signal.Signals, "SIGHUP")
_INTERRUPTED = 130  # 128 + SIGINT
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


def add_to(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `run` to the command line; to the list of commands only where it is possible."""
    listed: dict[str, Any] = {"help": "run a command under a lock"} if _IS_POSSIBLE else {}
    parser = subparsers.add_parser(
        "run",
        **listed,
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
    _add_waiting(parser)
    _add_holding(parser)
    _add_kinds(parser)
    add_connection_options(parser)
    parser.set_defaults(run=_run)


def _add_waiting(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("waiting, as long as it takes unless told otherwise")
    one_of = group.add_mutually_exclusive_group()
    one_of.add_argument(
        "-n",
        "--no-wait",
        dest="wait",
        action="store_const",
        const=0.0,
        help="do not wait: if the lock is not free, end with exit code 75",
    )
    one_of.add_argument("-w", "--wait", type=float, metavar="SECONDS", help="wait so long at most")
    group.add_argument(
        "-E",
        "--conflict-exit-code",
        type=_exit_code,
        default=int(ExitCode.CONFLICT),
        metavar="N",
        help="end with N instead of 75, from 0 to 255",
    )


def _add_holding(parser: argparse.ArgumentParser) -> None:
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


def _add_kinds(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "locks that several may hold; all who use NAME must use the same kind"
    )
    one_of = group.add_mutually_exclusive_group()
    one_of.add_argument(
        "--permits", type=int, metavar="N", help="at most N at once; on one server only"
    )
    one_of.add_argument("--reader", action="store_true", help="share the lock with other readers")
    one_of.add_argument(
        "--writer", action="store_true", help="have the lock alone, without readers"
    )


def _run(args: argparse.Namespace) -> int:
    if not _IS_POSSIBLE:
        _refuse("`aiodlock run` needs Linux or macOS; the other commands work here")
    speak(args)
    command = _command(args)
    client = client_of(args, ttl=args.ttl)
    try:
        if args.every is None:
            _lock(client, args)
        else:
            _job(client, args)
    except (TypeError, ValueError) as error:
        _refuse(str(error))
    from aiodlock.cli.run.signals import interrupt_our_group

    code = asyncio.run(_ran(command, client, args))
    if code == _INTERRUPTED:
        interrupt_our_group()
    return code


async def _ran(command: list[str], client: LockClient, args: argparse.Namespace) -> int:
    """The exit code; on a cluster, if the server is a node of one."""
    from aiodlock.cli.cluster import REQUEST_S, cluster_at
    from aiodlock.cli.run.supervisor import run_again, run_under

    urls = urls_of(args)
    # Who waits for the lock waits for the server too.
    is_patient = args.wait is None or args.wait > REQUEST_S
    try:
        async with AsyncExitStack() as stack:
            if len(urls) == 1:
                with suppress(*[ServerUnreachable] * is_patient):
                    if cluster := await stack.enter_async_context(cluster_at(urls[0])):
                        client = LockClient(cluster, prefix=args.prefix, ttl=args.ttl)
            if args.every is not None:
                return await run_again(client, _job(client, args), command)
            return await run_under(client, _lock(client, args), command)
    except LockTimeout as error:
        log.warning("%s", error)
        return int(args.conflict_exit_code)
    except LockError as error:
        raise failure_of(error, urls) from None


def _command(args: argparse.Namespace) -> list[str]:
    command: list[str] = args.command
    # Whether argparse leaves it there depends on the version of Python.
    if command[:1] == ["--"]:
        command = command[1:]
    if not command or not command[0]:  # "": the variable that it was to come from is not set.
        _refuse("no COMMAND: give it after --, as in `aiodlock run nightly -- ./report.sh`")
    if command == args.command and command[0].startswith("-"):
        _refuse(f"{command[0]} stands behind NAME, where COMMAND begins: options come before it")
    return command


def _job(
    client: LockClient, args: argparse.Namespace
) -> functools.partial[Coroutine[Any, Any, None]]:
    """`client.run`, which takes nothing more than the work."""
    others = (args.wait, args.hold_at_least, args.permits)
    if any(other is not None for other in others) or args.reader or args.writer:
        raise ValueError(
            "--every is not for -n, -w, --hold-at-least, --permits, --reader or --writer"
        )

    async def nothing(lease: Lease) -> None: ...

    run = functools.partial(client.run, args.name, every=args.every, max_hold=args.max_hold)
    run(nothing).close()  # It checks the arguments.
    return run


def _lock(client: LockClient, args: argparse.Namespace) -> Lock:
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


def _exit_code(text: str) -> int:
    code = int(text)
    if not 0 <= code <= 255:
        raise argparse.ArgumentTypeError("must be from 0 to 255")
    return code


def _refuse(message: str) -> NoReturn:
    raise Failure(message, ExitCode.USAGE)
