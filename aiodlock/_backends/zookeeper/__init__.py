"""ZooKeeper, by its own protocol. Read downwards: opener, store, place, line, sessions, wire."""
