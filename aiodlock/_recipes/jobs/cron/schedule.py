"""Calculates the times that match a cron schedule. This module reads no clock and does no I/O.

Each matching time is called a tick, and is represented as a POSIX timestamp in whole seconds. A
`datetime` would not work, because Python compares datetimes in the same time zone by their local
time. That gives wrong results during the hour that repeats when daylight saving time ends.

The ticks come from cronsim, which handles daylight saving time as Debian's cron does. The
alternative, croniter 8.0, schedules a daily 02:30 job twice on the night when the clocks go back.
"""

import bisect
import heapq
import itertools
import math
import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from cronsim import CronSim, CronSimError

from ...._core.base.validation import check_length, describe_value, shorten

_CRON_REQUIREMENT: Final = (
    "'cron' must be a str with five fields (minute, hour, day of month, month, day of week), such "
    "as '0 3 * * *', optionally preceded by a field for seconds"
)
_EXAMPLE_ZONE: Final = "Asia/Shanghai"
_TIMEZONE_REQUIREMENT: Final = (
    f"'timezone' must be a tzinfo or the name of an IANA time zone, such as {_EXAMPLE_ZONE!r}"
)
# An expression is validated by searching for a date that matches it. Cron expressions have no year
# field, so the search can start from this arbitrary date.
_START_OF_2000: Final = datetime(2000, 1, 1, tzinfo=UTC)
_FIELD_SIZES: Final = {
    "second": 60,
    "minute": 60,
    "hour": 24,
    "day of month": 31,
    "month": 12,
    "day of week": 7,
}


class DueTicks(NamedTuple):
    """The runs that are due: at most one to start now, and any that were missed.

    Attributes:
        to_run: The scheduled time of the run to start now, or None.
        skipped: The scheduled times of the first and last runs to skip, or None.
    """

    to_run: int | None
    skipped: tuple[int, int] | None


class CronSchedule:
    """A cron expression in a time zone, which defaults to UTC.

    Raises:
        TypeError, ValueError: The expression is invalid or never matches, or the zone is unknown.
    """

    def __init__(self, cron: object, timezone: object) -> None:
        self._seconds, self._minute_expression = _parse_cron(cron)
        self._zone = _parse_timezone(timezone)
        # Follow Debian's cron when daylight saving time starts or ends. If the minute or hour field
        # starts with "*", the job runs whenever the local clock matches, even in a repeated hour.
        # Otherwise, each scheduled run happens once, even if its local time is skipped or repeated.
        minute_and_hour = self._minute_expression.split()[:2]
        self._is_wildcard = any(field.startswith("*") for field in minute_and_hour)

    def to_datetime(self, tick: int) -> datetime:
        """Convert the POSIX timestamp `tick` to a datetime in the schedule's time zone."""
        return datetime.fromtimestamp(tick, self._zone)

    def find_next(self, after: float) -> int:
        """Return the first scheduled time that is later than `after`, as a POSIX timestamp."""
        # If the schedule has a seconds field, the next scheduled time may be in the same minute as
        # `after`. The search below would skip that minute because it has already begun, so start
        # the search one minute before `after`.
        start = self.to_datetime(math.floor(after) - 60)
        minutes: Iterable[int]
        if self._is_wildcard:
            minutes = heapq.merge(
                self._match_local_times(start, fold=0), self._match_local_times(start, fold=1)
            )
        else:
            matches = CronSim(self._minute_expression, start)
            minutes = (int(match.timestamp()) for match in matches)
        ticks = (minute + second for minute in minutes for second in self._seconds)
        # The search starts a minute early, so its first results may be at or before `after`. When
        # daylight saving time ends and an hour repeats, they may be up to an hour before `after`.
        return next(tick for tick in ticks if tick > after)

    def _match_local_times(self, start: datetime, fold: int) -> Iterator[int]:
        """Yield the timestamps at which the local clock shows a matching minute, in order.

        If a local time occurs twice, `fold` selects the first (0) or second (1) occurrence.

        This method converts between time zones itself, and passes a naive datetime to the cronsim
        library. Given an aware datetime, cronsim misses some matches in time zones whose clocks
        change by 30 minutes or in the middle of an hour.
        """
        # When clocks go back at the end of daylight saving time, some local times occur twice. If
        # `start` is the first 01:30, for example, the second 01:15 is still in the future. Begin
        # the search early enough to include such times.
        repeated_s = start.replace(fold=1).timestamp() - start.timestamp()
        search_start = start.replace(tzinfo=None) - timedelta(seconds=repeated_s)
        for local in CronSim(self._minute_expression, search_start):
            aware = local.replace(tzinfo=self._zone, fold=fold)
            minute = int(aware.timestamp())
            # Omit local times that do not exist because the clocks jump forward.
            if self.to_datetime(minute).replace(tzinfo=None) == local:
                yield minute

    def find_due(self, after: float, now: float, misfire_grace: float) -> DueTicks:
        """Return which run to start and which runs to skip, among those that are due.

        A run is due if its scheduled time is later than `after` and no later than `now`. Only the
        latest due run is started, and only if it is at most `misfire_grace` seconds late.
        """
        first = self.find_next(after)
        if first > now:
            return DueTicks(None, None)
        latest = self._find_latest(first, now)
        if now > latest + misfire_grace:
            return DueTicks(None, (first, latest))
        if latest == first:
            return DueTicks(latest, None)
        last_skipped = self._find_latest(first, latest - 1)
        return DueTicks(latest, (first, last_skipped))

    def _find_latest(self, first: int, until: float) -> int:
        """Return the last scheduled time up to and including `until`.

        `first` must be a scheduled time that is no later than `until`.
        """
        if self.find_next(first) > until:
            return first
        # After a long outage, there may be millions of scheduled times, too many to check one by
        # one. Use a binary search to find the first second `t` for which `find_next(t) > until`.
        # That second is the last scheduled time in the range.
        seconds = range(first, math.floor(until) + 1)
        index = bisect.bisect_right(seconds, until, key=self.find_next)
        return seconds[index]


def _parse_cron(cron: object) -> tuple[list[int], str]:
    """Split a cron expression into a list of matching seconds and a five-field expression.

    The cronsim library follows cron's rules for daylight saving time only for five-field
    expressions. Splitting off the optional seconds field makes those rules apply to six-field
    expressions too.
    """
    if not isinstance(cron, str):
        raise TypeError(f"{_CRON_REQUIREMENT}; got {describe_value(cron)}")
    check_length("'cron'", cron)
    fields = cron.split()
    if fields:
        fields[-1] = ",".join(map(_end_range_with_seven, fields[-1].split(",")))
    expression = " ".join(fields)
    second_field = "0"
    if len(fields) == 6:
        second_field = fields.pop(0)
    minute_expression = " ".join(fields)
    try:
        first_match = next(CronSim(expression, _START_OF_2000), None)
    # cronsim rejects some unusual fields, such as "1#2/2", with an assertion.
    except (CronSimError, AssertionError) as error:
        reason = str(error).lower() or "unsupported syntax"
        if "-" in cron:
            reason += "; if a range wraps around, split it, as in 'FRI-SUN,MON' or '22-23,0-2'"
        raise ValueError(f"{_CRON_REQUIREMENT}; got {describe_value(cron)} ({reason})") from None
    if first_match is None:
        raise ValueError(f"{_CRON_REQUIREMENT}; got {describe_value(cron)} (no date matches)")
    _validate_steps([second_field, *fields])
    matches = itertools.islice(CronSim(f"{second_field} * * * * *", _START_OF_2000), 60)
    seconds = sorted({match.second for match in matches})
    return seconds, minute_expression


def _end_range_with_seven(weekdays: str) -> str:
    """Turn a range such as "SAT-SUN" into "SAT-7", because cronsim reads Sunday as 0."""
    return re.sub(r"(?i)^(?!(?:sun|0+)-)(\w+)-(?:sun|0+)\b", r"\1-7", weekdays)


def _validate_steps(fields: list[str]) -> None:
    """Reject the steps that cronsim accepts but ignores. It must have parsed all six `fields`."""
    has_weekdays = fields[-1] != "*"
    for field, (name, size) in zip(fields, _FIELD_SIZES.items(), strict=True):
        terms = field.split(",")
        if name == "day of month" and field.startswith("*/") and len(terms) > 1 and has_weekdays:
            # A leading "*" makes cron require both day fields to match, instead of either one. In
            # "0 0 */100,1-7 * MON", the first Monday, the step only keeps it from adding every day.
            del terms[0]
        for term in terms:
            values, _, step = term.partition("/")
            if not step:
                continue
            if values.upper() in ("L", "LW"):
                raise ValueError(
                    f"'cron' cannot have a step after {values!r}; got {shorten(term)!r}"
                )
            if int(step) > size:
                raise ValueError(
                    f"A step in the {name} field of 'cron' must be at most {size}, because the "
                    f"count restarts after that; got {shorten(term)!r}. For a longer interval, "
                    "use 'every'"
                )


def _parse_timezone(timezone: object) -> tzinfo:
    if timezone in (None, "UTC"):  # `ZoneInfo("UTC")` would require a time zone database.
        return UTC
    # A pytz time zone gives wrong UTC offsets unless it is used through pytz's own methods. Take
    # its name, and load the equivalent `ZoneInfo` instead.
    timezone = getattr(timezone, "zone", None) or timezone
    if isinstance(timezone, tzinfo):
        return timezone
    if not isinstance(timezone, str):
        raise TypeError(f"{_TIMEZONE_REQUIREMENT}; got {describe_value(timezone)}")
    check_length("'timezone'", timezone)
    try:
        return ZoneInfo(timezone)
    except KeyError, ValueError, OSError:
        advice = _get_timezone_advice(timezone)
        raise ValueError(
            f"{_TIMEZONE_REQUIREMENT}; got {describe_value(timezone)}. {advice}"
        ) from None


def _get_timezone_advice(name: str) -> str:
    # Do not suggest merely similar names. "Etc/GMT+8" resembles "GMT+8", but is 16 hours from it.
    wanted = _get_letters_and_offset(name)
    for zone in ("UTC", *available_timezones()):
        if zone != name and _get_letters_and_offset(zone) == wanted:
            return f"Write it exactly as {zone!r}, in the same case and with nothing around it."
    try:
        ZoneInfo(_EXAMPLE_ZONE)  # Do not count the zones: a minimal system may have only UTC.
    except ZoneInfoNotFoundError:
        return "No time zone database was found. To install one, run `pip install tzdata`."
    return (
        "The time zone database has no such name. Use a name from Python's "
        "`zoneinfo.available_timezones()`, not an abbreviation or an offset."
    )


def _get_letters_and_offset(zone: str) -> str:
    return re.sub("[^a-z0-9+-]", "", zone.lower())
