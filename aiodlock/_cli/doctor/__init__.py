"""`aiodlock doctor`."""
