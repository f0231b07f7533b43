"""Adapters that give every measured library the same interface."""

from __future__ import annotations

from typing import Final

from .base import LockAdapter, LockHandle
from .registry import CLIENTS as _CLIENTS
from .registry import EXCLUDED_PEERS, AdapterSpec

CLIENTS: Final[dict[str, AdapterSpec]] = _CLIENTS

__all__ = ["CLIENTS", "EXCLUDED_PEERS", "AdapterSpec", "LockAdapter", "LockHandle"]
