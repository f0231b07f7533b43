"""Check whether clients with a Sentinel URL can detect a partition. This module does no I/O."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from ..connection.sentinel.monitor import describe_unlisted
from ..connection.sentinel.partition_rule import MIN_DOWN_AFTER_S, MIN_VOTES, count_failover_votes
from .facts import SentinelFacts, ServerFacts, ServiceFacts

# Pairs of a finding's ID and its text.
_CheckResults = Iterator[tuple[str, str]]


def check_sentinels(facts: ServerFacts) -> _CheckResults:
    """Yield the findings about the Sentinels through which the server was found, if any."""
    service = facts.service
    if service is None:
        return
    problems = list(_find_problems(service))
    if "INFO" in facts.unavailable:
        problems.append(("undetected-partitions", "the Redis user cannot run INFO"))
    yield from problems
    if not problems and facts.info:  # Without `info`, the user's access to INFO is unknown.
        yield "partitions", f"can be detected; all {len(service.sentinels)} Sentinels answer"
    if any(sentinel.sentinel_id is None for sentinel in service.sentinels.values()):
        yield "check-skipped", "Sentinels that are listed twice (cannot run SENTINEL MYID)"


def _find_problems(service: ServiceFacts) -> _CheckResults:
    for address, error in sorted(service.errors.items()):
        yield "unreachable-sentinel", f"{address}: {error}"
    if service.sentinels:
        yield from _check_addresses(service)
        yield from _check_down_after(service.sentinels)


def _check_addresses(service: ServiceFacts) -> _CheckResults:
    sentinels = service.sentinels.values()
    known_count = max(sentinel.known_count for sentinel in sentinels)
    listed_count = len(service.sentinels) + len(service.errors)
    if known_count > listed_count:
        yield "unlisted-sentinels", describe_unlisted(known_count, listed_count)

    address_groups = _group_addresses_by_sentinel(service.sentinels)
    for addresses in address_groups:
        if len(addresses) > 1:
            yield "duplicate-sentinel", f"{' and '.join(addresses)} lead to the same Sentinel"

    quorum = max(sentinel.quorum for sentinel in sentinels)
    needed_count = max(count_failover_votes(known_count, quorum), MIN_VOTES)
    if len(address_groups) < needed_count:
        counts = f"needs {needed_count} Sentinels, but the URL reaches {len(address_groups)}"
        yield "undetected-partitions", f"detecting a partition {counts}"


def _group_addresses_by_sentinel(sentinels: Mapping[str, SentinelFacts]) -> list[list[str]]:
    """Return the addresses of each Sentinel. One without an ID is assumed to have no others."""
    addresses = defaultdict(list)
    for address in sorted(sentinels):
        identity = sentinels[address].sentinel_id or address
        addresses[identity].append(address)
    return list(addresses.values())


def _check_down_after(sentinels: Mapping[str, SentinelFacts]) -> _CheckResults:
    values_ms = {address: sentinels[address].down_after_ms for address in sorted(sentinels)}
    if len(set(values_ms.values())) > 1:
        values = ", ".join(f"{value} on {address}" for address, value in values_ms.items())
        yield "down-after-differs", f"down-after-milliseconds is {values}"
    lowest_ms = min(values_ms.values())
    if lowest_ms < MIN_DOWN_AFTER_S * 1000:
        yield "undetected-partitions", f"down-after-milliseconds is only {lowest_ms}"
