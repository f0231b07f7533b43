"""The Redlock backend, which holds each lock on a majority of independent Redis servers."""
