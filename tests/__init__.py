"""The aiodlock test suite."""
