"""Names shared out over the live instances. Read `share`, `group`, `member`, then the rest."""
