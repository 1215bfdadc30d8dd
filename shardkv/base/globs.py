"""Redis's patterns: `*`, `?`, `[a-z]`, `[^a]`, and `\\` before a special character. Pure.

Invariant: a match takes at most (length of the key) x (length of the pattern) steps. The part between two stars is
matched at its first occurrence, and never tried again.
"""

import re
from itertools import compress, repeat

from shardkv.errors import InvalidArgument

WILDCARD_BYTES_MAX = 256
"""Maximum length of a pattern from its first wildcard on."""
PATTERN_BYTES_MAX = 64 * 1024

_LITERAL = re.compile(rb"(?:[^*?\[\\]|\\.)*+", re.DOTALL)
_ESCAPE = re.compile(rb"\\(.)", re.DOTALL)
_TOKEN = re.compile(rb"\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\?(.)", re.DOTALL)
_MEMBER = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


class Glob:
    """A parsed pattern. All keys that match it start with `prefix`. Raises InvalidArgument if it is too long."""

    def __init__(self, text: bytes) -> None:
        literal = _LITERAL.match(text, 0, PATTERN_BYTES_MAX)
        assert literal is not None
        if len(text) - literal.end() > WILDCARD_BYTES_MAX:
            raise InvalidArgument(f"A pattern may have {WILDCARD_BYTES_MAX} bytes from its first wildcard on.")
        self.prefix = _ESCAPE.sub(rb"\1", literal[0])
        parts = [b""]
        for token in _TOKEN.finditer(text, literal.end()):
            if token[0] == b"*":
                parts.append(b"")
            else:
                parts[-1] += _one_byte(token)
        self._is_prefix = len(parts) > 1 and not any(parts)
        middle = b"".join(b"(?>.*?%b)" % part for part in parts[1:-1])
        self._match = re.compile(parts[0] + middle + (b".*" + parts[-1] if parts[1:] else b""), re.DOTALL).fullmatch

    def matches(self, key: bytes) -> bool:
        return key.startswith(self.prefix) and self._match(key, len(self.prefix)) is not None

    def select(self, keys: list[bytes]) -> list[bytes]:
        """Return the keys that match."""
        if self.prefix:
            keys = [*compress(keys, map(bytes.startswith, keys, repeat(self.prefix)))]
        return keys if self._is_prefix else [*compress(keys, map(self._match, keys, repeat(len(self.prefix))))]


def _one_byte(token: re.Match[bytes]) -> bytes:
    """Return the regular expression for a token other than a star."""
    negated, members, literal = token.groups()
    if literal is not None:
        return b"." if token[0] == b"?" else re.escape(literal)
    bounds = [b"".join(member) for member in _MEMBER.findall(members)]
    if not bounds:
        return b"." if negated else b"(?!)"
    return b"[%b%b]" % (negated, b"".join(rb"\x%02x-\x%02x" % (min(one), max(one)) for one in bounds))
