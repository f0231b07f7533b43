"""Types and validation shared by the SQL and Redis fences."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Protocol

from aiodlock import LockError
from aiodlock._core.validation import describe_value, validate_stable_name

_MAX_FENCING_TOKEN: Final = 2**63 - 1  # The largest value of a SQL BIGINT.


class HasFencingToken(Protocol):
    """Any object that has a lock name and a fencing token, such as a `Lease`, `Term` or `Grant`."""

    @property
    def name(self) -> str: ...

    @property
    def fencing_token(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Grant:
    """A lock name and fencing token, for code that does not have the `Lease` itself.

    Use it, for example, in a service that receives the token through a queue or an API.

    Args:
        name: The lock name, 1 to 512 bytes in UTF-8.
        fencing_token: The lease's fencing token, from 1 to `2**63 - 1`.

    Raises:
        TypeError, ValueError: An argument is invalid.
    """

    name: str
    fencing_token: int

    def __post_init__(self) -> None:
        validate_name(self.name)
        _validate_fencing_token(self.fencing_token)


class StaleFenceError(LockError):
    """A fence rejected an operation because of the caller's fencing token.

    Attributes:
        fencing_token: The token that was rejected.
        stored_token: The token that the fence contains, or None if the fence was never claimed.
            If it is greater than `fencing_token`, a newer holder has claimed the fence. If the two
            are equal, this lease has already claimed the fence and cannot claim it again. If it is
            smaller or None, this lease never claimed the fence, or its claim was rolled back.
    """

    def __init__(
        self,
        message: str = "",
        *,
        name: str = "",
        fencing_token: int = 0,
        stored_token: int | None = None,
    ) -> None:
        message = message or _format_stale_fence_message(name, fencing_token, stored_token)
        super().__init__(message, name=name)
        self.fencing_token = fencing_token
        self.stored_token = stored_token


def to_grant(lease: HasFencingToken) -> Grant:
    """Validate the lock name and fencing token of `lease`, and return them as a `Grant`."""
    try:
        return Grant(lease.name, lease.fencing_token)
    except AttributeError:
        raise TypeError(
            f"'lease' must be a Lease, a Term or a Grant; got {describe_value(lease)}"
        ) from None


def make_stale_fence_error(grant: Grant, stored: int | str | bytes | None) -> StaleFenceError:
    """Return the error for a fence that rejected `grant` because it contains `stored`."""
    token = None if stored is None else int(stored)
    return StaleFenceError(name=grant.name, fencing_token=grant.fencing_token, stored_token=token)


def validate_name(name: str) -> str:
    """Return `name` if it is a valid name for a fence."""
    return validate_stable_name(name, "'name'")


def _validate_fencing_token(token: int) -> None:
    if type(token) is not int:  # isinstance() would also accept a bool.
        raise TypeError(f"fencing_token must be an int; got {describe_value(token)}")
    if not 1 <= token <= _MAX_FENCING_TOKEN:
        raise ValueError(f"fencing_token must be from 1 to 2**63 - 1; got {describe_value(token)}")


def _format_stale_fence_message(name: str, token: int, stored: int | None) -> str:
    if stored is None:
        return f"Fence {name!r} has not been claimed; call claim() with fencing token {token} first"
    if stored == token:
        return (
            f"Fence {name!r} was already claimed with fencing token {token}; "
            "call claim() only once per lease"
        )
    if stored < token:
        return (
            f"Fence {name!r} was last claimed with the older token {stored}; "
            f"call claim() with fencing token {token} first"
        )
    return (
        f"Fencing token {token} for {name!r} is stale: "
        f"a newer holder has claimed the fence with token {stored}"
    )
