"""Logs for threads, generated from `aio`."""
