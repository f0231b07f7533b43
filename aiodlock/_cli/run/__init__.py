"""`aiodlock run`."""
