"""Adapters that give every measured library the same interface."""

from __future__ import annotations

from .base import CommandProfile, LockAdapter, LockHandle, WorkerConfig
from .registry import CLIENTS, EXCLUDED_PEERS, AdapterSpec

__all__ = [
    "CLIENTS",
    "EXCLUDED_PEERS",
    "AdapterSpec",
    "CommandProfile",
    "LockAdapter",
    "LockHandle",
    "WorkerConfig",
]
