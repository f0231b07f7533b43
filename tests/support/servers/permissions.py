"""What a user of the server must be allowed so that locks work: the least, as rules of the ACL."""

from __future__ import annotations

from typing import Final

# For the prefix "aiodlock:"; with another one the two patterns change, and nothing else.
MINIMAL_PERMISSIONS: Final = (
    "~aiodlock:*",
    "&aiodlock:*",
    *("+evalsha", "+eval"),
    *("+get", "+set", "+del", "+exists", "+pttl", "+expire", "+pexpire", "+time"),
    *("+zadd", "+zcard", "+zrange", "+zrangebyscore", "+zrank", "+zrem", "+zscore"),
    *("+publish", "+subscribe"),
)

# What redis-py needs besides, to find its way in a cluster.
CLUSTER_PERMISSIONS: Final = ("+cluster|slots", "+command")


def denial_pattern(command: str) -> str:
    """A pattern for a refusal that names *command*; Redis 6.2 and 7.0 do not say what a script may."""
    return rf"{command}|script can't run this command or subcommand"
