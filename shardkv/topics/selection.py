"""`TopicSelection`: the topics that a subscription wants, and the ranges of keys that it watches for them. Pure.

Invariant: the ranges are disjoint, so a message arrives once, however many names and patterns match its topic.
"""

from collections.abc import Iterable

from shardkv.base.globs import Glob
from shardkv.errors import InvalidArgument
from shardkv.topics.format import check_length, name_in, span_of_name, span_of_prefix
from shardkv.wire.spans import Span, contains
from shardkv.write_batch import pack_text

OneOrMany = str | Iterable[str] | None


class TopicSelection:
    """Names, prefixes and patterns. Raises InvalidArgument."""

    def __init__(self, names: Iterable[str], prefixes: OneOrMany, patterns: OneOrMany) -> None:
        self._names = set(map(to_name, names))
        self._prefixes = tuple(_to_texts(prefixes, "prefix"))
        self._globs = list(map(Glob, _to_texts(patterns, "pattern")))
        if not (self._names or self._prefixes or self._globs):
            raise InvalidArgument(
                "A subscription needs at least one topic.", hint='Pass a name, a pattern, or prefix="" for all topics.'
            )

    def spans(self) -> list[Span]:
        """Return the ranges to watch."""
        prefixes = {*self._prefixes, *(glob.prefix for glob in self._globs)}
        wanted = [*map(span_of_prefix, prefixes), *map(span_of_name, self._names)]
        # Two of these are disjoint, or one contains the other. This order puts the outer one first.
        wanted.sort(key=lambda span: span[1] or b"", reverse=True)
        wanted.sort(key=lambda span: span[0])
        spans: list[Span] = []
        for span in wanted:
            if not spans or not contains(spans[-1], span):
                spans.append(span)
        return spans

    def topic_of(self, key: bytes) -> str | None:
        """Return the name of the topic with this key, if it is wanted."""
        name = name_in(key)
        if name is None:
            return None
        if name in self._names or name.startswith(self._prefixes) or any(glob.matches(name) for glob in self._globs):
            return name.decode(errors="backslashreplace")  # a Redis client can publish under any bytes
        return None


def to_name(name: object) -> bytes:
    """Check the name of a topic. Raises InvalidArgument."""
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"The name of a topic must be a string that is not empty, got {name!r:.60}.")
    return check_length(pack_text(name, "topic name"))


def _to_texts(given: OneOrMany, what: str) -> list[bytes]:
    if given is None:
        return []
    texts = list(given) if isinstance(given, Iterable) and not isinstance(given, str | bytes) else [given]
    if not all(isinstance(text, str) for text in texts):
        raise InvalidArgument(f"`{what}` must be a string or a list of strings, got {given!r:.60}.")
    return [check_length(pack_text(text, what)) for text in texts]
