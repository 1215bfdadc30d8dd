"""Turns the words of a command line into keys. Every key, bound and prefix passes through `KeyArgument`.

Invariant: a key that `printable` has printed is read as that key, or refused. A word with one of its escapes could also
be the very text of another key, so it needs --escaped or --literal. Any other word is the key.
"""

import os
import shlex
from typing import Any

import click

from shardkv.base.units import has_escape, printable, unescaped

_IS_ESCAPED = "shardkv.escaped"


class ShellWord(str):
    """A word of `shardkv shell` whose unquoting has removed backslashes that a key keeps. `as_key` has them."""

    as_key: str


def _remember(ctx: click.Context, param: click.Parameter, value: bool | None) -> None:
    ctx.meta[_IS_ESCAPED] = value


key_options = click.option(
    "--escaped/--literal",
    default=None,
    show_default=False,
    is_eager=True,
    expose_value=False,
    callback=_remember,
    help="Read \\x00, \\n and the like in keys as `scan` prints them, or as plain text.",
)
"""For every command that has a `KeyArgument`."""


def is_escaped(ctx: click.Context | None) -> bool | None:
    """Return True for --escaped, False for --literal, and None for neither."""
    return None if ctx is None else ctx.meta.get(_IS_ESCAPED)


class KeyArgument(click.ParamType):  # type: ignore[type-arg]  # generic only in newer versions of click
    """A key, a bound or a prefix, as bytes."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, bytes):
            return value
        text = value.as_key if isinstance(value, ShellWord) else value
        if is_escaped(ctx) is False or not has_escape(text):
            return os.fsencode(text)
        if is_escaped(ctx) is None:
            self.fail(
                f"{shlex.quote(text)} is ambiguous. Pass --escaped if it is a key as `scan` prints it, or --literal if "
                "the key contains these backslashes.",
                param,
                ctx,
            )
        try:
            return unescaped(text)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class TextKey(KeyArgument):
    """A key that can only be text, as a string. `hint`: what to do about other bytes."""

    def __init__(self, hint: str = "") -> None:
        self._hint = hint

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        key: bytes = super().convert(value, param, ctx)
        try:
            return key.decode()
        except UnicodeDecodeError:
            self.fail(f"{printable(key)} is not UTF-8 text. {self._hint}".rstrip(), param, ctx)


TEXT_KEY = TextKey()


def word_for(key: bytes, ctx: click.Context) -> str | None:
    """Return the printable word that this command line reads as the key; None if there is none."""
    if is_escaped(ctx) is False:
        text = os.fsdecode(key)
        return text if text.isprintable() else None
    text = printable(key)
    return text if is_escaped(ctx) or not has_escape(text) else None
