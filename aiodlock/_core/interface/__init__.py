"""What a backend implements, and the data that it exchanges with the core."""
