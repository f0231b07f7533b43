"""Fences that make SQL or Redis storage reject writes from a holder whose lease has expired.

A fence is a record in your storage that contains the newest fencing token for a lock. Before a
holder reads any data, it claims the fence by storing its own token there. The claim is rejected
unless that token is greater than the stored one. Each later operation checks that the fence still
contains the holder's token.

Importing this module does not import any SQL driver.
"""

from aiodlock._core.errors import StaleFenceError

from ._grant import Grant
from ._redis import RedisFence
from ._sql import SqlFence

__all__ = ["Grant", "RedisFence", "SqlFence", "StaleFenceError"]
