"""Division of items among the live instances of a service. `member` describes the algorithm."""
