"""Fences that make SQL or Redis storage reject writes from a holder whose lease has expired.

Before its first read, a holder *claims* the fence by storing its fencing token under the lock's
name. The claim is rejected unless the token is greater than the stored one. Each later operation
checks that the holder's token is still the stored one. This module imports no SQL driver.
"""

from ._grant import Grant, StaleFenceError
from ._redis import RedisFence
from ._sql import SqlFence

__all__ = ["Grant", "RedisFence", "SqlFence", "StaleFenceError"]
