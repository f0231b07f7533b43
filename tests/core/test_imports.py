"""Dependencies that most programs do not use are imported lazily."""

import pytest

from tests.support.processes.base import run_script


@pytest.mark.parametrize("module", ["aiodlock", "aiodlock._cli"])
def test_import_does_not_load_rarely_used_packages(module: str) -> None:
    packages = {"aiohttp", "cronsim", "rich", "shtab"}
    script = f"import sys, {module}; print(*{packages} & set(sys.modules))"
    assert run_script(script) == (0, "\n", "")
