"""Generated from `aio` by `python -m tests.make_client`."""
