"""Where public classes were defined in earlier releases. A pickle names the module of its class, so those must import.

To move or rename a class that tests/releases/test_pickles.py covers:

  1. Add its old module and name to MOVED. Never remove an entry.
  2. If that module is gone, call `keep_old_modules` in the `__init__.py` of its package. Otherwise, assign
     `forwarder(__name__)` to the module's `__getattr__`.

Nothing is imported until a pickle asks for it.
"""

import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

_STATUS = "shardkv.control.status.status"
_PARTIAL_RESULTS = dict.fromkeys(("Missing", "PartialCount", "PartialDict"), "shardkv.client.core.partial")

MOVED: dict[str, dict[str, str]] = {
    # Until 0.3.0
    "shardkv.client.partial": _PARTIAL_RESULTS,
    "shardkv.client.watch": {"Event": "shardkv.client.core.watch"},
    "shardkv.control.comparison": dict.fromkeys(("Comparison", "ReplicaDigest"), "shardkv.control.status.comparison"),
    "shardkv.control.node_report": {"ChangeReport": "shardkv.control.shards.node_report"},
    "shardkv.control.planner": {"Plan": "shardkv.control.planning.planner"},
    "shardkv.control.recovery": {"Recovered": "shardkv.control.recovery.recovery"},
    "shardkv.control.replica_status": dict.fromkeys(
        ("Behind", "ReplicaStatus"), "shardkv.control.state.replica_status"
    ),
    "shardkv.control.status": dict.fromkeys(
        ("ChangeStatus", "Compaction", "Job", "Keyspace", "Node", "Process", "Shard", "Status"), _STATUS
    ),
    "shardkv.control.users": {"User": "shardkv.control.commands.users"},
    # Only in the first release
    "shardkv.client.missing": _PARTIAL_RESULTS,
    "shardkv.control.reports": {"ChangeReport": "shardkv.control.shards.node_report"},
    "shardkv.control.told": {
        **dict.fromkeys(("Job", "Keyspace", "Node", "Shard", "Status"), _STATUS),
        "ChangeTold": f"{_STATUS}:ChangeStatus",
        "Plan": "shardkv.control.planning.planner",
    },
}
"""By old module and old name: today's module, followed by a colon and today's name if that differs."""


def forwarder(old_module: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of a module in MOVED."""

    def find(name: str) -> Any:
        if name not in MOVED[old_module]:
            raise AttributeError(f"module {old_module!r} has no attribute {name!r}")
        module, _, new_name = MOVED[old_module][name].partition(":")
        return getattr(import_module(module), new_name or name)

    return find


def keep_old_modules(package: str, *names: str) -> None:
    """Make former modules of a package importable. An import loads the package first, and then finds them."""
    for name in names:
        module = ModuleType(f"{package}.{name}")
        vars(module)["__getattr__"] = forwarder(module.__name__)
        sys.modules.setdefault(module.__name__, module)
