"""The encoding of a text file that a user has saved. Editors on Windows add a mark, and PowerShell writes UTF-16."""

import json

MARKED = ("utf-8-sig", "utf-16", "utf-32")
"""The results of `unicode_encoding` for a file with a byte order mark. These codecs remove the mark."""


def unicode_encoding(head: bytes) -> str:
    """Return the codec for a file that starts with `head`: by its mark, by the zero bytes of its start, else UTF-8."""
    found = json.detect_encoding(head)
    # It judges by the first character, but one such as U+4E00 has its zero byte on the other side.
    other_order = "utf-16-be" if head[1::2].count(0) > head[::2].count(0) else "utf-16-le"
    return "utf-8" if found == other_order else found
