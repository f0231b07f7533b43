"""Jobs, which run a function on one instance at a time: continuously, or on a schedule."""
