"""Splits a line of `shardkv shell` into the words of a command line. Pure.

Quoting is as in a POSIX shell, except for the value of `put`, which stays as it is typed, with its spaces and quotes.
A key keeps the backslashes of its escapes even without quotes, so that one from `scan` cannot turn into another key.

    [OPTIONS] put [OPTIONS] KEY [OPTIONS] VALUE [OPTIONS]
    [OPTIONS] put [OPTIONS] -- KEY VALUE
"""

import json
import re
import shlex
from collections.abc import Mapping
from typing import NamedTuple

from shardkv.cli.key_arguments import ShellWord

WORD = re.compile(r"""\s*+((?:"(?:\\.|[^"\\])*+"|'[^']*+'|\\.|[^\s"'\\])++)(?=\s|$)""", re.DOTALL)
STRING = re.compile(r"""(?:"(?:\\.|[^"\\])*"|'[^']*')""", re.DOTALL)
QUOTED = re.compile(STRING.pattern + r"(?:\s+#.*)?", re.DOTALL)
OPTION = re.compile(r"(?<!\S)--[a-z][\w-]*")
OPTION_WITH_VALUE = re.compile(r"(--[a-z][\w-]*)=(.+)", re.DOTALL)
QUOTING = re.compile(STRING.pattern + r"|\\.", re.DOTALL)
KEPT = re.compile(r"[\w\\]")
END = re.compile(r"\s*(?:#.*)?", re.DOTALL)

Options = Mapping[str, bool]
"""The options of `put`, and whether each takes a value."""


class Line(NamedTuple):
    """`doubtful`: a word in the value of `put` that looks like an option."""

    words: list[str]
    doubtful: str = ""


def split_line(line: str, known: Options) -> Line:
    """Raises ValueError for an unclosed quote."""
    before, at = _options(line, 0, known)
    name = WORD.match(line, at)
    if name is None or name[1].lower() != "put":
        words = _split(line[at:])
        return Line([*before, words[0].lower(), *words[1:]] if words else before)
    options, at = _options(line, name.end(), known)
    key = WORD.match(line, at)
    if literal := key is not None and key[1] == "--":
        key = WORD.match(line, key.end())
    value = line[key.end() :].strip() if key else ""
    start = [*before, "put", *options]
    if key is None or not value or (key[1].startswith("--") and not literal):
        return Line([*start, *_split(line[at:])])
    doubtful, more = None, list[str]()
    if not literal and not _is_closed(value):
        value, more = _without_options(value, known)
        doubtful = None if _is_closed(value) else OPTION.search(value)
    values = _split(value) if not value or QUOTED.fullmatch(value) else [value]
    return Line([*start, *more, "--", *_split(key[1], has_comment=False), *values], doubtful[0] if doubtful else "")


def _split(text: str, *, has_comment: bool = True) -> list[str]:
    """Split a text up to its comment. Unlike for shlex, a `#` inside a word starts none: `user#1` is not `user`."""
    at, words = 0, list[str]()
    while at < len(text) and not (has_comment and END.fullmatch(text, at)):
        if (found := WORD.match(text, at)) is None:
            return [*words, *shlex.split(text[at:])]  # raises for the unclosed quote
        at = found.end()
        option = None if "--" in words or "\\" not in found[1] else OPTION_WITH_VALUE.fullmatch(found[1])
        words += [option[1], _word(option[2])] if option else [_word(found[1])]
    return words


def _word(typed: str) -> str:
    """Unquote a word. For a key, a backslash before a letter, a digit or a backslash is not quoting."""
    word = ShellWord(" ".join(shlex.split(typed)))
    word.as_key = " ".join(shlex.split(QUOTING.sub(_with_kept_backslashes, typed)))
    return word


def _with_kept_backslashes(part: re.Match[str]) -> str:
    if part[0].startswith("'"):
        return part[0]
    return re.sub(r"\\(.)", lambda pair: pair[0].replace("\\", "\\\\") if KEPT.match(pair[1]) else pair[0], part[0])


def _options(text: str, at: int, known: Options) -> tuple[list[str], int]:
    """Return the known options that start at `at`, with their values, and where they end."""
    words: list[str] = []
    while (word := WORD.match(text, at)) and word[1].partition("=")[0] in known:
        words += shlex.split(word[1])
        at = word.end()
        if known.get(word[1]) and (word := WORD.match(text, at)):
            words += shlex.split(word[1])
            at = word.end()
    return words, at


def _without_options(value: str, known: Options) -> tuple[str, list[str]]:
    """Take the options off the end of a value, and off its start if one value is left."""
    options: list[str] = []
    end = _closed_length(value)
    for start in (found.start() for found in OPTION.finditer(value)):
        if start >= end:
            words, end = _options(value, start, known)
            if words and END.fullmatch(value, end):
                value, options = value[:start].rstrip(), words
                break
    words, end = _options(value, 0, known)
    rest = value[end:].lstrip()
    return (rest, words + options) if WORD.fullmatch(rest) or _is_closed(rest) else (value, options)


def _is_closed(value: str) -> bool:
    """Whether the text is one quoted string or one JSON value, so that nothing in it is an option."""
    return bool(QUOTED.fullmatch(value)) or 0 < _closed_length(value) == len(value)


def _closed_length(value: str) -> int:
    """Return the length of the JSON value or quoted string at the start of a text, or 0."""
    try:
        return json.JSONDecoder().raw_decode(value)[1]
    except ValueError, RecursionError:
        return quoted.end() if (quoted := STRING.match(value)) else 0
