"""Virtual time for tests marked `virtual`: an event loop, and a Redis server that lives in it."""
