"""The scripts that a router knows, by their SHA-1. Pure."""

from collections import OrderedDict

SCRIPTS_MAX = 10_000
BYTES_MAX = 16 * 1024 * 1024
"""Limits of the loaded scripts, and again of the others."""


class _Recent:
    """The scripts that were used last."""

    def __init__(self) -> None:
        self._sources: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0

    def get(self, digest: bytes) -> bytes | None:
        source = self._sources.get(digest)
        if source is not None:
            self._sources.move_to_end(digest)
        return source

    def add(self, digest: bytes, source: bytes) -> None:
        if self.get(digest) is None:
            self._sources[digest] = source
            self._bytes += len(source)
        while len(self._sources) > SCRIPTS_MAX or self._bytes > BYTES_MAX:
            self._bytes -= len(self._sources.popitem(last=False)[1])


class ScriptCache:
    """Scripts from SCRIPT LOAD are kept apart, so that a program that generates texts for EVAL does not evict them."""

    def __init__(self) -> None:
        self.flush()

    def flush(self) -> None:
        self._loaded, self._others = _Recent(), _Recent()

    def get(self, digest: bytes) -> bytes | None:
        source = self._loaded.get(digest)
        return self._others.get(digest) if source is None else source

    def add(self, digest: bytes, source: bytes, *, loaded: bool = False) -> None:
        (self._loaded if loaded else self._others).add(digest, source)
