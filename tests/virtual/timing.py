"""Compare durations that were measured on the virtual clock."""

from __future__ import annotations

import pytest


def approx_s(seconds: float) -> object:
    """Match *seconds* to within 3 ms, which covers a few virtual round trips and TTL rounding."""
    return pytest.approx(seconds, abs=0.003)
