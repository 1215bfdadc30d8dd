"""Words in the source lead somewhere: a class name to one class, a file name to a file, a docstring to its subject."""

import re
from collections import defaultdict
from pathlib import Path

from tests.make_client import FOLDER, TWINS

ROOT = Path(__file__).resolve().parents[1]
SOURCES = ("shardkv", "node/shardkv_node", "router/shardkv_router")
GENERATED = {FOLDER / twin for twin in TWINS}
FILE_NAME = re.compile(r"(?<=[ (`])[\w./]+\.py\b")
NO_SUBJECT = re.compile(
    r'^ *r?"""(?:Of|Its?|They|Their|Th[eo]se|That|Both|Such|Also|And|But|Or|Instead|Likewise|If so|As (?:in|of|for)'
    r"|(?:Do t|T)he same)[ ,:.].*",
    re.MULTILINE,
)


def files_by_class_name():
    files = defaultdict(list)
    for folder in SOURCES:
        for path in sorted((ROOT / folder).rglob("*.py")):
            for name in re.findall(r"^ *class (\w+)[(:\[]", path.read_text(), re.MULTILINE):
                files[name].append(path)
    return files


def is_generated_pair(paths):
    """Return whether these are an asyncio file and its generated twin. Such a class is written only once."""
    return len(paths) == 2 and any(
        twin in GENERATED and FOLDER / str(twin.relative_to(FOLDER)).replace("blocking", "aio") in paths
        for twin in paths
    )


def test_no_class_name_is_defined_twice():
    files = files_by_class_name()
    assert {"Client", "Engine", "RedisServer"} <= files.keys()
    repeated = {
        name: [str(path.relative_to(ROOT)) for path in paths]
        for name, paths in files.items()
        if len(paths) > 1 and not is_generated_pair(paths)
    }
    assert not repeated, "Rename the private class. A Struct with tag=True stores its name, so rename the other one."


def test_docstrings_and_comments_name_only_files_that_exist():
    paths = [path.relative_to(ROOT) for folder in (*SOURCES, "tests") for path in (ROOT / folder).rglob("*.py")]
    paths += [path.relative_to(ROOT) for path in ROOT.glob("*.py")]
    endings = {"/".join(path.parts[start:]) for path in paths for start in range(len(path.parts))}
    stale = [
        f"{path}: {name}"
        for path in paths
        if path.parts[0] != "tests"
        for name in FILE_NAME.findall((ROOT / path).read_text())
        if name not in endings and not (ROOT / path.parent / name).exists()
    ]
    assert stale == []


def test_no_docstring_starts_with_a_word_that_points_elsewhere():
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for folder in SOURCES
        for path in sorted((ROOT / folder).rglob("*.py"))
        for line in NO_SUBJECT.findall(path.read_text())
    ]
    assert not found, "Start with a noun or an imperative, so that the docstring can be read alone."
