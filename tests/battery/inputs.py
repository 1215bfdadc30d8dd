"""What the result of a test file depends on. When in doubt, it depends on a file.

Every result depends on the installed software and on all files of the project, with three exceptions: Markdown, other
files of tests, and the code in SEPARATE_FOLDERS. Those count only if the file, or a helper that it imports, names them.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatch
from functools import cache
from pathlib import Path, PurePath

from tests.battery.lanes import Job

DURATIONS = "tests/battery/durations.json"
SEPARATE_FOLDERS = tuple(
    f"tests/{name}/" for name in ("bench", "deployment", "model", "releases", "search", "simulation")
)
SOURCE_TREES = ("shardkv", "node", "router")
VARIABLES = ("SHARDKV_", "PYTHONPATH", "PYTHONOPTIMIZE", "UPGRADE_MB")
"""Prefixes."""
MODULE = re.compile(r"(tests(?:\.\w+)*)(?: import (\([^)]*\)|.*))?")
FILE_NAME = re.compile(r"""["'/]([\w-]+\.(?:md|py))\b""")
READS_ANY_FILE = re.compile(r"""glob\(.*\.(?:md|py|\*)"|ls-files|\}\.md|"pytest"|pytest\.main|\n *from \.""")
"""Code that searches the project, computes the name of a page, runs other tests, or has a relative import."""
SEARCH_ONLY_THE_SOURCES = ("tests/simulation/reach.py", "tests/simulation/test_simulation.py")
"""Known exceptions, without which the edit of any page would repeat the whole simulation."""


def is_test_file(name: str) -> bool:
    base = name.rpartition("/")[2]
    return name.startswith("tests/") and (fnmatch(base, "test_*.py") or fnmatch(base, "*_test.py"))


class Inputs:
    """The files of the project, as they were when this was created."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._stamps = {name: _stamp(root / name) for name in _project_files(root)}
        self._digests = {name: _file_digest(root / name) for name in self._stamps}
        self._separate = {name for name in self._stamps if _is_separate(name)}
        self._by_base = defaultdict(set)
        for name in self._separate:
            self._by_base[PurePath(name).name].add(name)
        self._by_base.pop("conftest.py", None)  # those count by their folders
        common = self._digest_of(self._stamps.keys() - self._separate)
        self._common = {is_long: _digest([common, *_software(root, is_long)]) for is_long in (False, True)}
        self._references = cache(self._find_references)
        self.test_files = sorted(filter(is_test_file, self._stamps))
        self._needed = {file: self._needed_by(file) for file in self.test_files}

    def key(self, job: Job) -> str:
        """Return a digest of all that the job's result depends on."""
        return _digest([self._common[job.is_long], self._digest_of(self._needed[job.file])])

    def disturbed_files(self) -> set[str]:
        """Return the test files that have an input that was written since, even if it has its old content again."""
        written = {name for name, stamp in self._stamps.items() if _stamp(self._root / name) != stamp}
        added = _project_files(self._root) - self._stamps.keys()
        if added or written - self._separate:
            return set(self.test_files)
        return {file for file in self.test_files if written & self._needed[file]}

    def _digest_of(self, names: Iterable[str]) -> str:
        return _digest(f"{name} {self._digests[name]}" for name in sorted(names))

    def _needed_by(self, file: str) -> set[str]:
        conftests = {f"{folder}/conftest.py" for folder in PurePath(file).parents} & self._stamps.keys()
        unread, modules, needed = {file, *conftests}, set(), set()
        while unread:
            modules.add(module := unread.pop())
            imported, named = self._references(module)
            needed |= named
            unread |= imported - modules
        # Such a folder counts as a whole, since its modules may load each other by computed names.
        folders = tuple(each for each in SEPARATE_FOLDERS if any(module.startswith(each) for module in modules))
        needed |= {name for name in self._separate if name.startswith(folders) and not is_test_file(name)}
        return needed | modules

    def _find_references(self, module: str) -> tuple[set[str], set[str]]:
        """Return the modules in tests/ that a module imports or runs, and the files that it names."""
        text = (self._root / module).read_text(encoding="utf-8")
        imported = set()
        for dotted, members in MODULE.findall(text):
            path = dotted.replace(".", "/")
            for each in path, *(f"{path}/{member}" for member in re.findall(r"\w+", members)):
                imported |= {f"{each}.py", f"{each}/__init__.py", f"{each}/__main__.py"} & self._stamps.keys()
        if READS_ANY_FILE.search(text) and module not in SEARCH_ONLY_THE_SOURCES:
            return imported, self._separate
        return imported, {name for base in FILE_NAME.findall(text) for name in self._by_base[base]}


def _is_separate(name: str) -> bool:
    return name.endswith(".md") or is_test_file(name) or (name.startswith(SEPARATE_FOLDERS) and name.endswith(".py"))


def _project_files(root: Path) -> set[str]:
    """Return the files that git does not ignore, and the compiled modules."""
    paths = [path for tree in SOURCE_TREES for path in (root / tree).rglob("*.so")]
    listed = ""
    with suppress(OSError, subprocess.CalledProcessError):
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        listed = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout
    if listed:
        paths += [root / name for name in listed.split("\0")]
    else:  # an unpacked source package
        paths += [path for path in (*root.glob("*"), *root.glob("[!.]*/**/*")) if path.suffix != ".pyc"]
    return {path.relative_to(root).as_posix() for path in paths if path.is_file()} - {DURATIONS}


def _software(root: Path, is_long: bool) -> list[str]:
    """Describe the kernel, the user, Python and its packages, the servers, and the variables that change shardkv."""
    packages = sorted(path.name for path in Path(sysconfig.get_path("purelib")).glob("*.dist-info"))
    variables = sorted(f"{name}={value}" for name, value in os.environ.items() if name.startswith(VARIABLES))
    # The programs that only the long tests need are those on indented lines.
    indent = " *" if is_long else ""
    programs = re.findall(rf"(?m)^{indent}from_\w+ (\S+)", (root / "tests/servers.sh").read_text())
    path = f"{os.environ['PATH']}:{sys.prefix}/servers/conda/bin"
    found = filter(None, (shutil.which(program, path=path) for program in programs))
    servers = [f"{program} {_stamp(program)}" for program in found]
    if is_long:
        servers.append(str(_stamp(f"{sys.prefix}/servers/npm/package-lock.json")))
    return [os.uname().release, str(os.geteuid()), sys.version, *packages, *variables, *servers]


def _stamp(path: Path | str) -> tuple[int, int] | None:
    with suppress(FileNotFoundError):
        status = os.stat(path)
        return status.st_mtime_ns, status.st_size
    return None


def _file_digest(path: Path) -> str:
    return f"{hashlib.sha256(path.read_bytes()).hexdigest()} {path.stat().st_mode}"


def _digest(lines: Iterable[str]) -> str:
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()
