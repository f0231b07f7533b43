"""PyInstaller support, registered through the `pyinstaller40` entry point."""


def hook_dirs() -> list[str]:
    """Return the directories in which PyInstaller finds `hook-aiodlock.py`."""
    return list(__path__)
