"""Except for background.py, generated from `aio` by `python -m tests.make_client`."""
