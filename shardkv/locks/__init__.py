"""Locks that all programs of a keyspace share, built on conditional writes."""
