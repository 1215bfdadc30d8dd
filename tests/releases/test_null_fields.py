"""Where the last release sends or stores a null, this one reads it."""

import json
import re
from importlib import import_module

import msgspec
import pytest

from tests.worlds.releases import LAST, release

pytestmark = pytest.mark.long

OPTIONAL_FIELDS = """
import json, sys, msgspec
import shardkv.backup.following.follow, shardkv.launcher.up, shardkv.metadata.service, shardkv.standby.running
import shardkv_node.process, shardkv_router.process

print(json.dumps([
    (module, kind.__name__, name)
    for module in list(sys.modules) if module.startswith("shardkv")
    for kind in vars(sys.modules[module]).values()
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__module__ == module
    for name, default in zip(reversed(kind.__struct_fields__), reversed(kind.__struct_defaults__)) if default is None
]))
"""
MOVED = {"shardkv.metadata.service": "shardkv.servers.metadata.service"}
RENAMED = {"CutPlan": "BarrierPlan", "Mark": "RestorePoint", "MarkedRole": "RecordedRole"}
ONLY_IN_MEMORY = {"Heirs", "NodeSite", "OpenRequest", "Place", "Sketch"}
"""These have other names today too, but were never sent or stored."""


def todays_structs():
    """By name, which is unique, since their modules may have moved."""
    for module in re.findall(r"\bshardkv\w*\.[\w.]+", OPTIONAL_FIELDS):
        import_module(MOVED.get(module, module))
    kinds = [msgspec.Struct]
    for kind in kinds:
        kinds += kind.__subclasses__()
    return {kind.__name__: kind for kind in kinds if kind.__module__.startswith("shardkv")}


def test_a_field_that_may_be_null_stays_so():
    fields = json.loads(release(LAST).run(OPTIONAL_FIELDS))
    assert len(fields) > 100
    structs, refusing = todays_structs(), set()
    for _, name, field in fields:
        if name in ONLY_IN_MEMORY:
            continue
        for each in msgspec.structs.fields(structs[RENAMED.get(name, name)]):
            if each.name == field:
                try:
                    msgspec.convert(None, each.type)
                except msgspec.ValidationError:
                    refusing.add((name, field))
    assert not refusing
