"""What stands in the store for a share: a reader for each member, a lock for each name."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from ..._core import tokens as names
from ..._core.backend import Acquisition, Holding, Standing
from ..._core.lock import Lock
from ..._core.options import Options
from ..._core.runtime import Session
from ..shared_lock import READER, SharedKind

# Added to the number in a member's owner token, for `aiodlock ls`; those of readers are smaller.
_MARK: Final = 5 * 10**19


class Group:
    """The locks of a share: that of its members, its bell, and one for each name."""

    def __init__(self, session: Callable[[], Session], name: str, options: Options) -> None:
        self._session = session
        self._options = options
        self.name = names.shared_name(name)
        self.joining = Lock(session, name, options, _MEMBER)
        patient = options._replace(wait_timeout=None, stands_by=True)
        self.joining_again = Lock(session, name, patient, _MEMBER)
        self.bell = Lock(session, f"{name}:", options, READER)  # No name of a list is empty.

    async def standing(self) -> Standing:
        return await self.joining._inspect()  # noqa: SLF001 - users get no owner tokens

    async def rings(self) -> set[str]:
        """The owner tokens of those who ring the bell now."""
        return {each.owner for each in (await self.bell._inspect()).holders}  # noqa: SLF001

    def lock(self, name: str) -> Lock:
        """That of one of its names."""
        whole = names.shared_name(":".join((self.name, names.checked_name(name))))
        return Lock(self._session, whole, self._options)

    def locks(self, listed: object) -> dict[str, Lock]:
        """Those of a user's list, by name."""
        if isinstance(listed, str | bytes) or not isinstance(listed, Iterable):
            raise TypeError(f"the names of a share must be a collection of str; got {listed!r:.60}")
        return {name: self.lock(name) for name in listed}


def quota(count: int, members: int, place: int) -> int:
    """How many of *count* names the member at *place* (from 0) has: the first have one more."""
    return count // members + (place < count % members)


def by_age(standing: Standing) -> list[Holding]:
    """The members, the oldest first: so no quota grows by a join, and none shrinks by a leave."""
    members = filter(is_member, standing.holders)
    return sorted(members, key=lambda each: (each.fencing_token or 0, each.owner))


def is_member(holding: Holding) -> bool:
    """Whether it is a member of a share, and no other reader."""
    number = holding.owner.rpartition(":")[2].removesuffix("r")
    return holding.access == "reading" and number.isdecimal() and int(number) > _MARK


class _Membership(SharedKind):
    def acquisition(self, name: str, holder: str, number: int) -> Acquisition:
        return super().acquisition(name, holder, _MARK + number)


_MEMBER: Final = _Membership("r")
