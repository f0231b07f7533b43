"""An index of shared leases by owner. A lock can have thousands, too many to scan per waiter."""

from typing import Protocol


class OwnedLease(Protocol):
    """The part of `LeaseController` that the index uses."""

    name: str

    @property
    def owner(self) -> object: ...


class OwnerIndex[T: OwnedLease]:
    """The leases that each task or thread uses in a block, by lock name.

    The index stores only an owner's ID, so that an abandoned task can be garbage-collected.
    """

    def __init__(self) -> None:
        self._keys: dict[T, tuple[str, int]] = {}
        self._leases: dict[tuple[str, int], dict[T, None]] = {}  # Values are ordered sets.

    def get(self, name: str, owner: object) -> list[T]:
        """Return leases on the lock that include all of `owner`'s. An ID may have been reused."""
        return list(self._leases.get((name, id(owner)), ()))

    def update(self, lease: T) -> None:
        """Record the lease's current owner, or forget the lease if it has none."""
        if key := self._keys.pop(lease, None):
            del self._leases[key][lease]
            if not self._leases[key]:
                del self._leases[key]
        owner = lease.owner
        if owner is not None:
            key = lease.name, id(owner)
            self._keys[lease] = key
            self._leases.setdefault(key, {})[lease] = None
