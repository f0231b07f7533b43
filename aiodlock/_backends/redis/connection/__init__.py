"""Redis connections, request routing and script execution, without any lock logic."""
