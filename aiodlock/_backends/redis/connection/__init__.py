"""Redis connections and request routing, without any lock logic."""
