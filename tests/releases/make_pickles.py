"""Makes the golden pickles of a release: one of each public class that holds data. Run it once, with that release:

    PYTHON_OF_THE_RELEASE -I tests/releases/make_pickles.py tests/releases/golden/RELEASE.pickles.json

Beside each pickle, it stores what that release itself saw in the object. This file imports no other tests.
"""

import base64
import dataclasses
import importlib
import importlib.util
import inspect
import itertools
import json
import pickle
import sys
import types
import typing
from contextlib import suppress
from pathlib import Path

import msgspec

import shardkv

PACKAGES = ("shardkv", "shardkv.admin", "shardkv.backup", "shardkv.importing", "shardkv_node.bulk")
ATTRIBUTES = {
    "DeadLetter": ("id", "attempts", "error", "died_at", "payload"),
    "PartialCount": ("missing", "real"),
    "PartialDict": ("missing",),
    "Table": ("name",),
    "WriteBatch": ("keys", "values", "kinds"),
}
"""Of the classes that declare no fields."""
RECORD_MODULE = "tests.releases.pickled_record"


def public_classes():
    """Return the exported classes, and those that `Admin` returns. Their fields bring the others into the pickles."""
    packages = [importlib.import_module(name) for name in PACKAGES if importlib.util.find_spec(name)]
    found = [getattr(package, name) for package in packages for name in getattr(package, "__all__", ())]
    for admin in [each for each in found if getattr(each, "__name__", "") == "Admin"]:
        for name, method in inspect.getmembers(admin, inspect.isfunction):
            with suppress(NameError):  # the results of backups, which are exported
                returned = None if name.startswith("_") else typing.get_type_hints(method).get("return")
                found += [returned, *typing.get_args(returned)]
    return {each for each in found if inspect.isclass(each) and each.__module__.startswith("shardkv")}


def fields_of(kind):
    if issubclass(kind, shardkv.ShardKVError):
        return ("code", "message", "detail", "hint")
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return getattr(kind, "__struct_fields__", None) or getattr(kind, "_fields", None) or ATTRIBUTES.get(kind.__name__)


def sample(hint, numbers, outer=()):
    """Return a value of a type. All numbers and strings differ, so that fields cannot change places unnoticed."""
    origin = typing.get_origin(hint)
    arguments = [each for each in typing.get_args(hint) if each not in (types.NoneType, ...)]
    if any(each in outer for each in arguments):  # a class that contains itself
        return origin() if origin in (list, tuple) else None
    if origin is typing.Literal:
        return arguments[0]
    if origin in (typing.Union, types.UnionType):
        return sample(arguments[0], numbers, outer)
    if origin is dict:
        return {sample(arguments[0], numbers, outer): sample(arguments[1], numbers, outer)}
    if origin in (list, tuple):
        return origin(sample(each, numbers, outer) for each in arguments)
    if getattr(hint, "__name__", "") == "Identity":  # the pickle of a partition must not have its login
        return None
    if hint in (int, float, bool):
        return hint(next(numbers))
    if hint is bytes:
        return b"bytes %d" % next(numbers)
    if hint in (str, typing.Any) or isinstance(hint, typing.TypeVar):
        return f"text {next(numbers)}"
    if issubclass(hint, shardkv.ShardKVError):
        error = hint.__new__(hint)  # some have arguments of their own
        shardkv.ShardKVError.__init__(error, "It failed.", detail={"shard": next(numbers)}, hint="Retry.")
        return error
    if hint.__name__ in ATTRIBUTES:
        return _sample_without_fields(hint, numbers)
    hints = typing.get_type_hints(hint)
    return hint(**{name: sample(hints[name], numbers, (*outer, hint)) for name in fields_of(hint)})


def _sample_without_fields(kind, numbers):
    if kind.__name__ == "WriteBatch":
        batch = kind()
        batch.put("a", "1")
        batch.delete("b")
        return batch
    if kind.__name__ == "Table":  # only that of a pydantic model could be pickled in 0.4.0
        return kind("people", _record_type(), key="id", indexes={"by_age": "age"}, unique={"email": "email"}, tag=True)
    if kind.__name__ == "DeadLetter":
        return _dead_letter()
    missing = [sample(sys.modules[kind.__module__].Missing, numbers)]
    return kind({b"a": b"1"} if issubclass(kind, dict) else 7, missing)


def _record_type():
    if RECORD_MODULE not in sys.modules:  # by its path, because an earlier release has a package `tests` of its own
        spec = importlib.util.spec_from_file_location(RECORD_MODULE, Path(__file__).with_name("pickled_record.py"))
        sys.modules[RECORD_MODULE] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[RECORD_MODULE])
    return sys.modules[RECORD_MODULE].Person


def _dead_letter():
    import tempfile

    from shardkv_node.engine import Engine

    with tempfile.TemporaryDirectory() as folder, Engine.open(folder, workers=0, durability="os") as db:
        queue = db.queue("mail", codec="json")
        queue.put({"to": "ann"})
        queue.take().fail("refused", retry=False)
        return next(iter(queue.dead_letters()))


def contents(value):
    """Return what a program can read in a value, as JSON."""
    if type(value).__module__.startswith("shardkv"):
        fields = {name: contents(getattr(value, name)) for name in fields_of(type(value))}
        return fields | ({"items": contents(dict(value))} if isinstance(value, dict) else {})
    if isinstance(value, dict):
        return {repr(key): contents(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [contents(each) for each in value]
    return repr(value)


def pickles():
    """Return the pickle and the contents of a sample of each class, by its name."""
    made = {}
    for kind in sorted(filter(fields_of, public_classes()), key=lambda kind: kind.__name__):
        value = sample(kind, itertools.count(1))
        made[kind.__name__] = {"pickle": base64.b64encode(pickle.dumps(value)).decode(), "contents": contents(value)}
    return made


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {msgspec.json.encode(each).decode()}" for name, each in pickles().items()]
    Path(sys.argv[1]).write_text("{\n" + ",\n".join(lines) + "\n}\n")
