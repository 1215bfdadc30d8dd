"""`backup restore`: chooses a saved state, and brings it back into a running cluster."""
