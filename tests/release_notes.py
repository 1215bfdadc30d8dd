"""Print the changelog's section for a tag, such as v0.4.0. Fail if the tag, the version and the changelog disagree."""

import argparse
import re
import runpy
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]


def release_notes(tag: str, version: str, changelog: str) -> str:
    """Return the first section of the changelog. Exit unless it is that of `version`, and has a date."""
    if tag != f"v{version}":
        sys.exit(f"The tag is {tag}, but shardkv/version.py has {version}. Change the version, or tag v{version}.")
    heading, _, notes = re.split(r"(?m)^## ", changelog)[1].partition("\n")
    if not re.fullmatch(rf"{re.escape(version)} \(\d{{4}}-\d\d-\d\d\)", heading):
        sys.exit(f"The first section of CHANGELOG.md is {heading!r}. Name it '{version} (YYYY-MM-DD)'.")
    return notes.strip()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.release_notes", description=__doc__)
    parser.add_argument("tag")
    tag = parser.parse_args().tag
    version = runpy.run_path(str(ROOT / "shardkv" / "version.py"))["__version__"]  # shardkv may not be installed
    print(release_notes(tag, version, (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")))


if __name__ == "__main__":
    main()
