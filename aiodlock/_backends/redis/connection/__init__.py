"""Redis connections, routing and script execution. Contains no lock logic."""
