"""Run the `TaskGroup` example from the page on locks with children that fail."""

from __future__ import annotations

import textwrap
from typing import Any

import pytest

from aiodlock import LockClient, LockTimeoutError
from tests.support.processes.base import extract_code_blocks


@pytest.mark.parametrize("error", [LockTimeoutError("busy", name="part"), ConnectionError()])
async def test_error_of_a_child_task_is_unwrapped(locks: LockClient, error: Exception) -> None:
    """A task queue retries both errors, but only if they are not in a group."""

    async def export_part(number: int) -> None:
        raise error

    (source,) = extract_code_blocks("primitives/lock.md", "## Concurrent work inside the block")
    example: dict[str, Any] = {"locks": locks, "export_part": export_part}
    exec(f"async def export():\n{textwrap.indent(source, '    ')}", example)
    with pytest.raises(type(error)):
        await example["export"]()
