"""An `asyncio.to_thread()` call that lasts until the test ends it, on either clock."""

import asyncio
import contextlib
import threading
from unittest import mock

from tests.support.internals import _to_thread_calls
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.timing import is_virtual


class ThreadCall:
    """Use it as a context manager, which ends the call."""

    def __init__(self):
        self._has_started = threading.Event()
        self._may_end = threading.Event()
        self._thread = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.end()

    async def run(self, to_thread=asyncio.to_thread):
        with contextlib.ExitStack() as stack:
            if is_virtual():
                loop = asyncio.get_running_loop()
                stack.enter_context(mock.patch.object(loop, "run_in_executor", self._start_thread))
            await to_thread(self._block)

    async def wait_until_started(self):
        await wait_until(self._has_started.is_set)

    def end(self):
        self._may_end.set()
        if self._thread is not None:
            self._thread.join()

    def end_after(self, seconds):
        asyncio.get_running_loop().call_later(seconds, self.end)

    def _block(self):
        self._has_started.set()
        self._may_end.wait(HANG_TIMEOUT_S)

    def _start_thread(self, _executor, function):
        """Start and end the thread in step with the virtual clock. The call never has a result."""
        self._thread = threading.Thread(target=function)
        self._thread.start()
        self._has_started.wait()
        return asyncio.get_running_loop().create_future()


def unhurried_thread_wait():
    """Lengthen the wait for a cancelled call, so that a test need not race with its limit."""
    return mock.patch.object(_to_thread_calls, "_WAIT_S", HANG_TIMEOUT_S)
