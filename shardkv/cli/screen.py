"""Shortens paragraphs of output so that they fit on a terminal. Pure."""

import math
import os

from shardkv.base.units import counted


def rows_on(screen: os.terminal_size, text: str) -> int:
    """Return the rows that a text takes once its long lines have wrapped."""
    return sum(max(1, math.ceil(len(line) / screen.columns)) for line in text.split("\n"))


def fitted(screen: os.terminal_size, paragraphs: list[str]) -> str:
    """Join paragraphs, and cut the ends of the longest until a row is left for the prompt. Each keeps two lines."""
    lines = [each.split("\n") for each in paragraphs]
    kept = [min(len(each), max(2, screen.lines)) for each in lines]

    def shown(at: int) -> str:
        cut = len(lines[at]) - kept[at]
        return "\n".join([*lines[at][: kept[at]], *([f"  ... and {counted(cut, 'more line')}"] if cut else [])])

    while rows_on(screen, text := "\n\n".join(map(shown, range(len(lines))))) >= screen.lines:
        longer = [at for at, count in enumerate(kept) if count > 2]
        if not longer:
            return text.replace("\n\n", "\n")
        kept[max(longer, key=lambda at: rows_on(screen, shown(at)))] -= 1
    return text
