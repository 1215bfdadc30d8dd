"""The version of shardkv, and which earlier ones can run beside it. Every layer may import this module."""

from itertools import takewhile

__version__ = "0.12.0"
OLDEST_SUPPORTED = "0.11.0"
"""The last release. Its servers and launchers can run beside this one during an upgrade, and older ones are refused."""


def numbers_of(version: str) -> list[int]:
    """Return the numbers by which versions compare. A suffix, as in "1.2.0rc1", makes no difference."""
    return [int("".join(takewhile(str.isdecimal, part)) or 0) for part in version.split(".")]


def is_supported(version: str | None) -> bool:
    """Return whether a server or launcher of this version can run beside this one. None: it is too old to tell."""
    return version is not None and numbers_of(version) >= numbers_of(OLDEST_SUPPORTED)
