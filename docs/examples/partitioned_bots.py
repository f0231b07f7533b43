"""Forty bots on three instances; a message for a bot is passed on to the instance that has it.

Run it:

    pip install 'path/to/aiodlock[embedded]'
    python partitioned_bots.py

It starts a lock server (AIODLOCK_URL takes yours) and three instances. Then a bot is added, one is
removed, and an instance ends. A file stands for your table of bots, a line over TCP for HTTP.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
import tempfile
from collections import Counter
from pathlib import Path

from aiodlock import Lease, LockClient, Partitioner
from aiodlock.testing import lock_server


async def instance(url: str, table: Path) -> None:
    """What each instance does."""
    listener = socket.create_server(("127.0.0.1", 0))
    port = str(listener.getsockname()[1])
    running: dict[str, Lease] = {}

    async def list_bots() -> list[str]:
        return (await asyncio.to_thread(table.read_text)).split()

    async def serve(bot: str, lease: Lease) -> None:
        running[bot] = lease
        try:
            await asyncio.Event().wait()  # the work: poll for updates, keep a connection
        finally:
            del running[bot]

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            bot, *was_passed_on = (await reader.readline()).decode().split()
            if bot in running and running[bot].is_held:
                answer = f"{port} answers for {bot}"
            elif not was_passed_on and (owner := await bots.owner(bot)):  # once, never in a circle
                answer = f"{port} passes it on: " + await ask(port_of(owner), f"{bot} passed-on")
            else:
                answer = f"nobody has {bot} now"
            writer.write(answer.encode())

    shutdown = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, shutdown.set)
    async with (
        LockClient.from_url(url, label=port) as locks,  # the label says where to find us
        locks.partition("example-bots", list_bots, serve, refresh=1) as bots,
        await asyncio.start_server(handle, sock=listener),
    ):
        await shutdown.wait()


def port_of(owner: str) -> str:
    return owner.partition(":")[0]


async def ask(port: str, line: str) -> str:
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:  # a dead instance is the owner until its ttl is over
        return f"{port} is not there"
    with contextlib.closing(writer):
        writer.write(f"{line}\n".encode())
        return (await reader.read()).decode()


# From here on: three instances, and somebody who watches them.

BOTS = [f"@bot{number}" for number in range(41)]


async def settled(share: Partitioner, bots: list[str], counts: list[int]) -> dict[str, str]:
    """The port of each bot, as soon as the instances have so many."""
    ports: dict[str, str] = {}
    async with asyncio.timeout(45):
        while True:
            await asyncio.sleep(0.2)
            before = ports
            ports = {bot: port_of(owner) for bot in BOTS if (owner := await share.owner(bot))}
            is_stable = ports == before and list(ports) == bots
            if is_stable and sorted(Counter(ports.values()).values()) == counts:
                print("the instances have", counts, "bots")
                return ports


def store(table: Path, bots: list[str]) -> None:
    table.with_name("new").write_text("\n".join(bots))
    table.with_name("new").replace(table)  # in one step: nobody reads half a list


async def end(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.terminate()
        await process.wait()


async def main() -> None:
    async with contextlib.AsyncExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        share = (await stack.enter_async_context(LockClient.from_url(url))).partition(
            "example-bots"
        )
        table = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "bots"
        store(table, BOTS[:40])
        env = {**os.environ, "AIODLOCK_URL": url}
        processes = []
        for _ in range(3):
            process = await asyncio.create_subprocess_exec(sys.executable, __file__, table, env=env)
            stack.push_async_callback(end, process)
            processes.append(process)
        ports = await settled(share, BOTS[:40], [13, 13, 14])
        another = next(port for port in ports.values() if port != ports["@bot0"])
        print(await ask(another, "@bot0"))

        print("@bot0 is removed, @bot40 is added")
        store(table, BOTS[1:])
        before = await settled(share, BOTS[1:], [13, 13, 14])
        print(await ask(another, "@bot0"))
        print(await ask(another, "@bot40"))

        print("an instance ends")
        await end(processes[0])
        after = await settled(share, BOTS[1:], [20, 20])
        print(sum(before[bot] != after[bot] for bot in after), "bots have moved")


if __name__ == "__main__":
    asyncio.run(instance(os.environ["AIODLOCK_URL"], Path(sys.argv[1])) if sys.argv[1:] else main())
