"""Programs import only what they use, servers import nothing late, and annotations can be evaluated."""

import ast
import inspect
import json
import pkgutil
import subprocess
import sys
import typing
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from shardkv import Client, Table
from shardkv.cli.brief import BRIEF, BRIEF_INPUT_BYTES, has_brief_input
from tests.releases.surface import CLASSES, PACKAGES

LAYERS = ("locks.lock", "logs.entries", "queues.format", "tables.table", "topics.payloads", "admin", "client.aio")
SERVERS = {
    "node": "shardkv_node.__main__, shardkv_node.process",
    "router": "shardkv_router.__main__, shardkv_router.process",
    "metadata process": "shardkv.servers.metadata.service",
    "launcher": "shardkv.launcher.up, shardkv.launcher.readiness",
    "storage worker": "shardkv_node.engine.compaction.worker",
}
NEVER_LATE = {
    # They run before a server serves.
    "shardkv_node.__main__": {"shardkv.host.layout"},
    "shardkv_router.__main__": {"shardkv.host.layout", "shardkv.base.memory"},
    "shardkv.servers.server_command": {"shardkv.servers.logs"},
    "shardkv.servers.metadata.store": {"shardkv.servers.metadata.etcd", "shardkv.servers.metadata.sqlite_store"},
    "shardkv.launcher.secure": {"shardkv.transport.security.certificates"},
    "shardkv.client.blocking.sockets": {"shardkv.client.blocking.tls_socket"},
    # Only a node calls it, and has loaded it.
    "shardkv_node.engine.files.vfs": {"shardkv.base.disk_room"},
}
"""By importer: the modules that are missing after the imports of a server, and cannot be needed while it serves."""


@dataclass
class Person:
    id: int
    name: str


def modules_after(program: str) -> dict[str, str]:
    """Run a program, and return the files of the product's modules that it has loaded, by name."""
    report = "{name: vars(module).get('__file__', '') for name, module in sys.modules.items() if 'shardkv' in name}"
    code = f"{program}\nimport json, sys; print(json.dumps({report}))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def modules_of_command(*words: str, exit_code: int = 0) -> dict[str, str]:
    """Like `modules_after`, for a command line that has the process to itself."""
    start = f"import sys; from shardkv.cli.main import main; sys.argv = {['shardkv', *words]}"
    return modules_after(f"{start}; assert main() == {exit_code}; print()")


def module_of(parent: str, name: str) -> str:
    """Return the module that `from parent import name` needs: the parent, or one of its submodules."""
    is_package = parent.startswith("shardkv") and find_spec(parent).submodule_search_locations is not None
    return f"{parent}.{name}" if is_package and find_spec(f"{parent}.{name}") else parent


def used_lazily(path: str) -> set[str]:
    """Return the modules that a file imports lazily, and uses outside annotations and type aliases."""
    source = Path(path).read_text() if path.endswith(".py") else ""
    if "\nlazy from shardkv" not in source:
        return set()
    tree = ast.parse(source)
    imports = [node for node in tree.body if isinstance(node, ast.ImportFrom) and node.is_lazy]
    origins = {name.asname or name.name: module_of(node.module, name.name) for node in imports for name in node.names}
    tree.body = [node for node in tree.body if not isinstance(node, ast.TypeAlias)]
    for node in list(ast.walk(tree)):
        node.annotation = node.returns = None
    used = {origins.get(node.id, "") for node in ast.walk(tree) if isinstance(node, ast.Name)}
    return {module for module in used if module.startswith("shardkv")}


def test_the_lazy_import_of_a_submodule_is_seen(tmp_path):
    (file := tmp_path / "late.py").write_text("\nlazy from shardkv.base import Missing, units\nprint(Missing, units)")
    assert used_lazily(str(file)) == {"shardkv.base", "shardkv.base.units"}


@pytest.mark.parametrize("server", SERVERS)
def test_a_server_has_all_its_code_before_an_upgrade_replaces_the_files(server):
    loaded = modules_after(f"import {SERVERS[server]}")
    late = {name: used_lazily(path) - loaded.keys() - NEVER_LATE.get(name, set()) for name, path in loaded.items()}
    assert not {name: modules for name, modules in late.items() if modules}


@pytest.mark.parametrize(
    "program",
    [
        "from shardkv import Client; db = Client({address!r}, keyspace={keyspace!r}); db.put('a', '1'); db.get('a')",
        "from shardkv.cli.main import main; main(['--router', {address!r}, '--keyspace', {keyspace!r}, 'get', 'a'])",
    ],
    ids=["script", "command"],
)
def test_a_get_loads_no_layer(shared_cluster, program):
    loaded = modules_after(program.format(address=shared_cluster.address, keyspace=shared_cluster.new_keyspace()))
    assert "shardkv.client.blocking.client" in loaded
    assert not [name for name in LAYERS if f"shardkv.{name}" in loaded]


@pytest.mark.long
def test_each_brief_command_works_with_only_the_modules_that_it_uses(shared_cluster):
    target = ["--router", shared_cluster.address, "--keyspace", shared_cluster.new_keyspace()]
    lines = ["put a 1", "batch b 2", "incr a", "get a --json", "exists a", "expire a 100", "ttl a", "persist a"]
    lines += ["scan --show-cursor", "range a b --json", "count", "pop a", "delete b"]
    assert {line.split()[0] for line in lines} == BRIEF
    for line in lines:
        loaded = modules_of_command(*target, *line.split())
        assert "shardkv.transactions.attempt" not in loaded or line.startswith("batch"), line


@pytest.mark.long
def test_a_small_import_works_with_only_the_modules_that_it_uses(shared_cluster, tmp_path, monkeypatch):
    def run(line, exit_code=0):
        target = ["--router", shared_cluster.address, "--keyspace", keyspace]
        return modules_of_command(*target, *line.split(), exit_code=exit_code)

    monkeypatch.chdir(tmp_path)
    keyspace = shared_cluster.new_keyspace()
    Path("a.csv").write_text("id,name\n1,ann\n2,bob\n")
    Path("twice.jsonl").write_text('{"id": 1}\n{"id": 1}\n')
    Path("large.csv").write_text(f"id,name\n1,{'n' * BRIEF_INPUT_BYTES}\n")
    pq.write_table(pa.table({"id": [3], "name": ["cy"]}), "a.parquet")
    assert "shardkv.control.planning.planner" not in run("import a.csv --key b{id} --bulk --replace --yes")
    run("import twice.jsonl --key id --bulk --replace --yes", exit_code=2)
    assert "shardkv.tables.checks" not in run("import a.parquet --key p{id} --jobs 2")
    assert "shardkv.tables.checks" in run("import large.csv --key l{id}")
    with Client(shared_cluster.address, keyspace=keyspace) as db:
        assert [*db.scan(keys_only=True)] == [b"b1", b"b2", b"l1", b"p3"]
        people = db.table(Table("people", Person, key="id", indexes={"name": "name"}))
        people.migrate()
        assert "shardkv.logs.format" not in run("table import people a.csv")
        assert people.get(2) == Person(2, "bob")


def test_only_small_local_files_are_brief_input(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a").write_bytes(bytes(BRIEF_INPUT_BYTES))
    Path("-").touch()
    assert has_brief_input(["a"])
    assert not any(map(has_brief_input, [["a", "a"], ["-"], ["."], ["/dev/null"], ["s3://bucket/a"]]))


def test_a_bulk_load_does_without_the_store():
    assert "shardkv_node.engine.store_core" not in modules_after("import shardkv_node.bulk")


def public_callables():
    exported = [getattr(package, name) for package in map(import_module, PACKAGES) for name in package.__all__]
    for thing in *exported, *map(pkgutil.resolve_name, CLASSES):
        if inspect.isfunction(thing):
            yield thing
        elif inspect.isclass(thing):
            yield thing
            for name in dir(thing):
                member = inspect.getattr_static(thing, name)
                member = getattr(member, "fget", None) or getattr(member, "__func__", member)
                if inspect.isfunction(member) and (name.startswith("__") or not name.startswith("_")):
                    yield member


def test_the_annotations_of_all_that_is_public_can_be_evaluated():
    failures = []
    for thing in dict.fromkeys(public_callables()):
        try:
            typing.get_type_hints(thing)
            if inspect.isfunction(thing):
                inspect.signature(thing)
        except (NameError, ImportError, TypeError, AttributeError) as error:
            failures.append(f"{thing.__module__}.{thing.__qualname__}: {error!r}")
    assert not failures, "\n".join(failures)
