"""The Redis and Valkey backend. Start with `backend.py`, and see docs/concepts/architecture.md."""
