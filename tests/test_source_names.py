"""Names in the source lead somewhere: a class name to one class, and a file name in a comment to a file."""

import re
from collections import defaultdict
from pathlib import Path

from tests.make_client import FOLDER, TWINS

ROOT = Path(__file__).resolve().parents[1]
SOURCES = ("shardkv", "node/shardkv_node", "router/shardkv_router")
GENERATED = {FOLDER / twin for twin in TWINS}
FILE_NAME = re.compile(r"(?<=[ (`])[\w./]+\.py\b")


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
