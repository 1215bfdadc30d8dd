"""The status of a cluster as `Admin` returns it, and the advice in it."""
