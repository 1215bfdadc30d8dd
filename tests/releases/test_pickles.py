"""What a release has pickled loads in every later one. A module that a pickle names cannot move."""

import base64
import inspect
import io
import json
import pickle
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import msgspec
import pytest

from shardkv import __version__
from shardkv_node.engine import Engine
from tests.releases import make_pickles
from tests.worlds.releases import LAST, LAST_VERSION, release

GOLDEN = Path(__file__).with_name("golden")
RELEASES = sorted(path.name.removesuffix(".pickles.json") for path in GOLDEN.glob("*.pickles.json"))

BEFORE_THE_MOVE = {"0.3.0", "84aae8c", "a31cc32d", "c7a054f"}
"""The modules of events, partial results and most results of `Admin` have had their names since 0.4.0."""
PACKAGES = (*make_pickles.PACKAGES, "shardkv.contrib.arrow", "shardkv_node.engine")

LOAD_ALL = """
import base64, json, pickle, sys
sys.path.append(sys.argv[2])  # for the record type of the table
for name, entry in json.load(open(sys.argv[1])).items():
    try:
        assert type(pickle.loads(base64.b64decode(entry["pickle"]))).__name__ == name
    except TypeError as error:  # a class has new fields
        assert "Extra positional arguments" in str(error), name
    else:
        print(name)
"""


def pickles_of(release):
    return json.loads((GOLDEN / f"{release}.pickles.json").read_text())


def load(entry):
    return pickle.loads(base64.b64decode(entry["pickle"]))


def names_in(data):
    """Return the (module, name) of each of shardkv's classes and functions that a pickle names."""
    found = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            found.add((module, name))
            return super().find_class(module, name)

    Unpickler(io.BytesIO(data)).load()
    return {(module, name) for module, name in found if module.startswith("shardkv")}


def without_later_fields(found, expected):
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: without_later_fields(found[name], expected[name]) for name in expected if name in found}
    if isinstance(found, list) and len(found) == len(expected):
        return list(map(without_later_fields, found, expected, strict=False))
    return found


def test_this_release_has_golden_pickles():
    assert {__version__, "0.3.0"} <= {*RELEASES}, "Run tests/releases/make_pickles.py."


@pytest.mark.parametrize("release", [*RELEASES, "today"])
def test_pickles_load_with_their_contents(release):
    """`contents` reads all of today's fields, so those that a release lacked must have got their defaults."""
    pytest.importorskip("pydantic")
    public = make_pickles.public_classes()
    entries = make_pickles.pickles() if release == "today" else pickles_of(release)
    assert {"WriteBatch", "ShardKVError"} <= entries.keys()
    for name, entry in entries.items():
        if release in BEFORE_THE_MOVE and not (name in ("Limits", "WriteBatch") or "hint" in entry["contents"]):
            continue
        value = load(entry)
        assert type(value).__name__ == name and type(value) in public
        assert without_later_fields(make_pickles.contents(value), entry["contents"]) == entry["contents"], name


@pytest.mark.parametrize("release", [*(each for each in RELEASES if each not in BEFORE_THE_MOVE), "today"])
def test_an_unpickled_table_works(release, tmp_path):
    pytest.importorskip("pydantic")
    table = load((make_pickles.pickles() if release == "today" else pickles_of(release))["Table"])
    ann = table.record_type(id=1, email="ann@example.org", age=30)
    with Engine.open(tmp_path, workers=0, durability="os") as db:
        db.table(table).put(ann)
        assert db.table(table).index("email").get(ann.email) == ann
        assert db.exists("people:{a1#}") and db.count(prefix="people:!by_age:b30#a1#") == 1


def test_a_program_that_has_imported_nothing_loads_an_old_pickle():
    program = (
        "import base64, pickle, sys; print(*(type(pickle.loads(base64.b64decode(x))).__name__ for x in sys.argv[1:]))"
    )
    pickles = [pickles_of("0.4.0")[name]["pickle"] for name in ("Event", "Plan", "Status")]
    done = subprocess.run([sys.executable, "-c", program, *pickles], capture_output=True, text=True)
    assert done.stdout == "Event Plan Status\n", done.stderr


@pytest.mark.parametrize("package", PACKAGES)
def test_the_pickle_of_each_public_class_names_a_public_package(package):
    """`Settings` is an alias, and pickle needs the name of a definition. Earlier releases have pinned its module."""
    if package.endswith("arrow"):
        pytest.importorskip("pyarrow")
    exported = [getattr(module := import_module(package), name) for name in import_module(package).__all__]
    kinds = [each for each in exported if inspect.isclass(each) and each is not getattr(module, "Settings", None)]
    assert kinds
    for kind in kinds:
        [(home, name)] = names_in(pickle.dumps(kind))
        assert home in PACKAGES and name in import_module(home).__all__, f"{name} needs @public"
        assert pickle.loads(pickle.dumps(kind)) is kind
        if issubclass(kind, msgspec.Struct):
            msgspec.structs.fields(kind)  # it evaluates the annotations


def test_new_pickles_pin_no_further_module():
    def modules_in(entries):
        return {module for each in entries.values() for module, _ in names_in(base64.b64decode(each["pickle"]))}

    pytest.importorskip("pydantic")
    today = modules_in(make_pickles.pickles())
    assert today - {*PACKAGES} <= modules_in(pickles_of("0.11.0"))
    assert len(today - {*PACKAGES}) < 15


@pytest.mark.long
def test_the_last_release_loads_new_pickles_without_new_fields(tmp_path):
    pytest.importorskip("pydantic")
    known = pickles_of(LAST_VERSION)
    entries = {name: entry for name, entry in make_pickles.pickles().items() if name in known}
    (tmp_path / "new.json").write_text(json.dumps(entries))
    loaded = {*release(LAST).run(LOAD_ALL, str(tmp_path / "new.json"), str(GOLDEN.parents[2])).split()}
    errors = {name for name, entry in known.items() if "code" in entry["contents"] and "hint" in entry["contents"]}
    assert {"Event", "KeyPartition", "Limits", "ShardKVError", "Table", "WriteBatch", *errors} <= loaded
