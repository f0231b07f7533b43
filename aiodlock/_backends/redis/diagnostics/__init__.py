"""Redis checks for `aiodlock doctor`."""
