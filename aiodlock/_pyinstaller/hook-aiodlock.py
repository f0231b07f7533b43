# noqa: N999 - PyInstaller finds it by this name
"""What PyInstaller puts into a program beside our modules: the Lua scripts, among others."""

from PyInstaller.utils.hooks import collect_data_files  # type: ignore[import-untyped]

datas = collect_data_files("aiodlock")
