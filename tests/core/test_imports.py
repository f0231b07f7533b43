"""Dependencies that most programs do not use are imported lazily."""

import pytest

from tests.support.processes.base import run_script


@pytest.mark.parametrize("module", ["aiodlock", "aiodlock.cli"])
def test_import_does_not_load_rich_shtab_or_aiohttp(module: str) -> None:
    script = f"import sys, {module}; print(*{{'rich', 'shtab', 'aiohttp'}} & set(sys.modules))"
    assert run_script(script) == (0, "\n", "")
