"""`aiodlock demo`."""
