# noqa: N999 - PyInstaller finds it by this name
"""PyInstaller hook that bundles the package's data files, such as the Lua scripts."""

from PyInstaller.utils.hooks import collect_data_files  # type: ignore[import-untyped]

datas = collect_data_files("aiodlock")
