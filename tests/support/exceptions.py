"""The exception classes of the public API."""

import aiodlock

PUBLIC_EXCEPTIONS: list[type[Exception]] = [
    value
    for name in aiodlock.__all__
    if isinstance(value := getattr(aiodlock, name), type) and issubclass(value, Exception)
]
