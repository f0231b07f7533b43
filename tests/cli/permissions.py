"""The ACL rules of the read-only Redis user that the administration page describes."""

OPERATOR_PERMISSIONS = (
    "~aiodlock:*",
    *("+eval", "+evalsha", "+scan"),
    *("+exists", "+get", "+pttl", "+time", "+zcard", "+zrange", "+zrangebyscore", "+zscore"),
)
"""The permissions that `ls`, `show` and `wait` need."""
