"""`aiodlock ls`, `show`, `wait` and `break`."""
