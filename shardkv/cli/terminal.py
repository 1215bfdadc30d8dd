"""Output that may contain stored bytes or text from users' files.

Invariant: a terminal receives no control character from it but newline and tab. Files and pipes receive it unchanged.
"""

import re
import sys

import click

_CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\udc80-\udc9f]")


def escaped(text: str, *, json: bool = False) -> str:
    """Escape control characters. `json`: the text is JSON, and must keep its meaning."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}" if json else ascii(found[0])[1:-1], text)


def escaped_bytes(data: bytes, *, json: bool = False) -> bytes:
    """Escape control characters, and bytes that are not UTF-8."""
    return escaped(data.decode(errors="backslashreplace"), json=json).encode()


def echo(text: str, *, err: bool = False, json: bool = False, nl: bool = True) -> None:
    """Print a line, escaped if it goes to a terminal. `nl`: end it with a newline."""
    stream = sys.stderr if err else sys.stdout
    if stream is not None and stream.isatty():
        text = escaped(text, json=json)
    click.echo(text, err=err, nl=nl, color=True)  # without `color`, click removes escape sequences from piped text
