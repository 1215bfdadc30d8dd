"""The encoding of a text file that a user has saved. Editors on Windows add a mark, and PowerShell writes UTF-16."""

import json

MARKED = ("utf-8-sig", "utf-16", "utf-32")
"""The results of `unicode_encoding` for a file with a byte order mark. These codecs remove the mark."""


def unicode_encoding(head: bytes) -> str:
    """Return the codec for a file that starts with `head`: by its mark, by the zero bytes of its start, else UTF-8."""
    return json.detect_encoding(head)
