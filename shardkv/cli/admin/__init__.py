"""The commands that start, inspect and change a cluster."""
