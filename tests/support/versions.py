"""Skips for the features that `nox -s oldest` lacks."""

import importlib.metadata

import pytest

# Do not look for the feature instead. If a later release moved it, its tests would be skipped.
IS_OLDEST_FASTAPI = importlib.metadata.version("fastapi").startswith("0.121.")

needs_newer_fastapi = pytest.mark.skipif(IS_OLDEST_FASTAPI, reason="this FastAPI lacks the feature")
