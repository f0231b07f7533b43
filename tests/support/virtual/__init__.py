"""An event loop with a virtual clock, and fake servers that run inside it."""
