"""The states that random seeds must keep reaching. A part of the battery fails if they no longer do."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
LINES = {}
"""For each state: a file, and the text of its only line that runs in that state."""
MARKED = ["three levels below level 0"]
"""The states that no line shows. The simulation marks them with `scheduler.reached`."""


def line_of(path, text):
    numbers = [number for number, line in enumerate((ROOT / path).read_text().splitlines(), 1) if text in line]
    assert len(numbers) == 1, f"{path} has {len(numbers)} lines with {text!r}."
    return numbers[0]


def missed(lines_by_path, marked):
    """Return the important states that are not among these lines and marks."""
    names = [name for name, (path, text) in LINES.items() if line_of(path, text) not in lines_by_path[path]]
    return names + [name for name in MARKED if name not in marked]
