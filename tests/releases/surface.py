"""Lists what is public, one fact per line. `surface.txt` has the facts that users may rely on.

    python -m tests.releases.surface        adds today's facts to that file; run it for each release

It never removes a line. This file imports no other tests, so that an earlier release can run it too:

    PYTHON_OF_THE_RELEASE -I tests/releases/surface.py
"""

import ast
import contextlib
import dis
import http.client
import importlib.util
import inspect
import json
import logging.handlers
import pkgutil
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import click
import msgspec
import redis
from click.testing import CliRunner

import shardkv
from shardkv import AsyncClient, Client, errors, pytest_plugin
from shardkv.cli import main
from shardkv.wire import frames, messages
from shardkv_node.engine import Engine
from shardkv_router.protocols import json_lines
from shardkv_router.protocols.redis import table

LIST = Path(__file__).with_name("surface.txt")
CHECKOUT = Path(shardkv.__file__).parents[1]
PACKAGES = (
    "shardkv",
    "shardkv.admin",
    "shardkv.backup",
    "shardkv.importing",
    "shardkv_node.bulk",
    "shardkv_node.engine",
)
CLASSES = ("shardkv.pytest_plugin.ShardkvCluster", "shardkv.compat.KVClient", "shardkv_node.compat.StorageEngine")
RETURNED = ((Client, "Scan"), (AsyncClient, "AsyncScan"))
"""Classes that are not exported, but whose objects programs get from a class that is."""
PROGRAMS = (
    "shardkv.__main__",
    "shardkv.host.helm_hooks",
    "shardkv.launcher.handover",
    "shardkv_node.__main__",
    "shardkv_node.engine.compaction.worker",
    "shardkv_router.__main__",
    "shardkv_router.protocols.redis.scripts.worker",
)
"""Targets of `python -m`. During an upgrade, the processes of the old release start those of the new one."""
PICKLED = ("shardkv.errors.ShardKVError", "shardkv.write_batch.WriteBatch")
"""The pickles of 0.11.0 and older name the module that defines a class."""
INTERNAL_VARIABLES = ("SHARDKV_STOP_WITH_PARENT", "SHARDKV_PROBE_SETUP", "SHARDKV_NEW_CONFIG")
KEY_COMMANDS = (
    "put a 1; get a; exists a; incr a; expire a 100; ttl a; persist a; batch b 2 c 3; scan; count; "
    "range a z; ping; watch a --initial --limit 1; "
    "export {work}/rows.jsonl; import {work}/rows.jsonl; pop b; delete a; delete-range --prefix c --yes; "
    "bench --workload read --keys 5 --operations 5 --clients 1; shard list; "
    "queue list; queue show mail; queue retry mail --all; queue purge-dead mail --all --yes; "
    "queue put news 1 --unique one; queue jobs news; queue find news {job}; queue cancel news {job}; "
    "queue purge-dead news --all --yes; queue purge-waiting news --yes; "
    "table list; table show users; table get users 1; table query users --count; table verify users; "
    "table export users {work}/users.jsonl; table import users {work}/users.jsonl; "
    "cluster hot --seconds 0.1; cluster history; cluster free-history --all --yes"
)
OTHER_COMMANDS = (
    "keyspace list; cluster clients; cluster settings; cluster status --data-dir {data}; cluster rebalance --dry-run; "
    "store verify {work}/store; store inspect {work}/store; store inspect {log}; store compact {work}/store; "
    "store stats {work}/store; store upgrade {work}/store; store repair {work}/store --to {work}/repaired; "
    "backup new-key {work}/backup.key; host kubernetes-secret kv; keyspace drop surface --yes"
)
CHANGING_COMMANDS = (
    "cluster up --detach --nodes=1 --shards=2 --port={port} --web-port={web_port}; "
    "cluster add-node; shard split 1; shard merge 3 4; "
    "cluster add-node --no-rebalance; shard move 5 node-3; cluster remove-node node-3 --yes; job list; job show 1; "
    "job watch 1; cluster compact; cluster logs; cluster restart --rolling; "
    "keyspace set default --replicas 1; cluster wait; cluster verify; cluster slow; "
    "keyspace create pages --shards 1 --cache --max-size 1M; backup create b; keyspace drop pages --yes; "
    "backup follow b --every 1; backup list b; backup verify b; "
    "backup restore b --id 1 --replace --yes; backup restore b --id 1 --prefix a --dry-run; "
    "backup prune b --keep 1; backup unlock b; backup unfollow --yes; "
    "cluster recover --accept-clock node-1 --yes; "
    "user add ann; user grant ann read; user list; user revoke ann read; user rotate ann; user remove ann; "
    "cluster add-node --host 127.0.0.1 --no-wait; job pause 7; job resume 7; job cancel 7; "
    "cluster add-node --no-rebalance; drop-range --prefix z --yes --router=127.0.0.1:{port}; "
    "cluster set-replicas 3 --no-wait; cluster down"
)
"""They need a cluster of their own."""
STANDBY_COMMANDS = "standby create ../b; standby run ../b; standby promote"
"""They run on a second cluster, after those above."""
GROUPS = ("keyspace", "cluster", "store", "shard", "job", "meta", "backup", "user", "queue", "table", "standby", "host")
SERVED = ("http ", "metric ", "info ")
"""Kinds of facts that come from `_served`."""
UNRUN_COMMANDS = {
    "cluster disconnect": {"": "shardkv.wire.clients.Clients"},
    "cluster forget": {},
    "cluster forget-loss": {},
    "cluster renew-certificate": {},
    "host check": {".findings": "shardkv.host.findings.HostFinding"},
    "host close-old-access": {".uses": "shardkv.control.status.old_access_uses.OldAccessUse"},
    "host rebuild-metadata": {"": "shardkv.host.rebuild.Rebuilt"},
    "host remove": {},
    "host renew-certificates": {},
    "host restart": {},
    "host secret add": {},
    "host secret drop-old": {},
    "host secret new": {},
    "host service": {},
    "host uninstall": {"": "shardkv.host.uninstall.Uninstalled"},
    "host up": {"": "shardkv.host.up.Result"},
    "standby check": {"": "shardkv.standby.results.StandbyCheck"},
    "standby dismiss": {"": "shardkv.standby.results.SiteChange"},
    "standby resume-writes": {"": "shardkv.standby.results.SiteChange"},
    "standby stop-writes": {"": "shardkv.standby.results.SiteChange"},
    "standby switch": {"": "shardkv.standby.results.Promotion"},
}
"""Commands that need machines, two sites or a loss. Their fields are read from their source, and from the classes that
they print at these paths. `host upgrade` prints the JSON of `host restart`."""
USERS_NAMES = ("keyspaces", "before", "after", "asked", "load_shares")
"""JSON objects whose keys depend on the cluster."""


def declared():
    """Return the facts that can be read from the code."""
    facts = {f"error {code} {kind.__name__}" for code, kind in errors.BY_CODE.items()}
    facts |= {f"exit {name} {code}" for name, code in vars(main).items() if name.isupper() and type(code) is int}
    for package in map(importlib.import_module, filter(importlib.util.find_spec, PACKAGES)):
        for name in package.__all__:
            facts.update(_python(f"python {package.__name__}.{name}", getattr(package, name)))
    facts |= {f"redis {name.decode()}" for name in table.COMMANDS}
    facts |= {f"json-lines {name}" for name in json_lines.COMMANDS}
    facts.update(_commands("command shardkv", main.cli), _configuration(), _wire(), _plugin(), _modules())
    return {*facts, *_variables(), *_logger(), *_chart(), *_url_options(), *_unrun_json(), *_metric_names()}


def _default(path, value):
    """Yield the fact of a default value, unless it is an object without a stable text."""
    if type(value) in (type(None), bool, int, float, str, bytes) or (type(value) in (tuple, list) and not value):
        yield f"{path} = {int(value) if isinstance(value, float) and value.is_integer() else value!r}"


def _metric_names():
    """Some metrics appear only with a standby, certificates or several machines."""
    if module := _first_module("servers.web.metric_help", "web.metric_help"):
        yield from (f"metric-name shardkv_{name}" for name in module.HELP)


def _first_module(*names):
    """Return a module of shardkv that has moved, by the first of its names that this release has; or None."""
    for name in names:
        if (CHECKOUT / "shardkv" / f"{name.replace('.', '/')}.py").exists():
            return importlib.import_module(f"shardkv.{name}")
    return None


def _unrun_json():
    for name, classes in UNRUN_COMMANDS.items():
        command = main.cli
        for word in name.split():
            command = command and command.get_command(click.Context(command), word)
        if command is not None:
            yield from (f"json-source {name} .{key}" for key in _shown_keys(inspect.unwrap(command.callback)))
            for path, kind in classes.items():
                yield from _struct_fields(
                    f"json-source {name} {path}", msgspec.inspect.type_info(pkgutil.resolve_name(kind))
                )


def _shown_keys(function):
    """Yield the literal keys that a function passes to `show`, also through the private functions of its module."""
    for call in ast.walk(ast.parse(inspect.getsource(function))):
        name = getattr(call.func, "id", "") if isinstance(call, ast.Call) else ""
        if name == "show" and isinstance(call.args[0], ast.Dict):
            yield from (key.value for key in call.args[0].keys if key is not None)
        elif name.startswith("_") and inspect.isfunction(helper := function.__globals__.get(name)):
            yield from _shown_keys(helper)


def _struct_fields(path, kind):
    for inner in (*getattr(kind, "types", ()), *filter(None, [getattr(kind, "item_type", None)])):
        yield from _struct_fields(path, inner)
    for field in getattr(kind, "fields", ()):
        yield f"{path}.{field.encode_name}"
        yield from _struct_fields(f"{path}.{field.encode_name}", field.type)


def adapters():
    """Return the facts about `shardkv.contrib`, which needs pyarrow, Celery, Channels, and Django with its tasks."""
    if not importlib.util.find_spec("shardkv.contrib"):
        return set()
    from celery import Celery

    from shardkv.contrib import celery, django

    facts = {
        *_python("contrib celery.register", celery.register),
        *_python("contrib django.ShardKVCache", django.ShardKVCache),
        *(f"contrib django option {name}" for name in django.CLIENT_OPTIONS + django.OWN_OPTIONS),
    }
    celery.register()
    for url in ("shardkv://127.0.0.1:1", "shardkvs://127.0.0.1:1"):  # nothing connects
        with Celery(broker=url, backend=url, set_as_current=False) as app:
            broker, results = _ReadOptions(unused=0), _ReadOptions(unused=0)
            app.conf.result_backend_transport_options = results
            assert app.backend
            connection = app.connection_for_write()
            connection.transport_options = broker
            assert connection.transport
        scheme = url.partition(":")[0]
        facts |= {f"contrib celery {scheme} broker option {name}" for name in broker.read}
        facts |= {f"contrib celery {scheme} result option {name}" for name in results.read}
    return {*facts, *_tasks_and_channels(), *_arrow()}


def _arrow():
    if importlib.util.find_spec("shardkv.contrib.arrow"):
        from shardkv.contrib import arrow

        for name in arrow.__all__:
            yield from _python(f"contrib arrow.{name}", getattr(arrow, name))


def _tasks_and_channels():
    if not importlib.util.find_spec("shardkv.contrib.tasks"):
        return
    from shardkv.contrib.channels import layer
    from shardkv.contrib.tasks import ShardKVTaskBackend, options
    from shardkv.contrib.tasks.management.commands.shardkv_worker import Command

    of_layer = _python("contrib channels.ShardKVChannelLayer", layer.ShardKVChannelLayer)
    yield from (fact for fact in of_layer if ".on_fork" not in fact)  # only shardkv calls it
    yield from _python("contrib tasks.ShardKVTaskBackend", ShardKVTaskBackend)
    for adapter, module in {"channels": layer, "tasks": options}.items():
        yield from (f"contrib {adapter} option {name}" for name in module.CLIENT_OPTIONS + module.OWN_OPTIONS)
    Command().add_arguments(parser := Mock())
    yield from (f"contrib shardkv_worker {call.args[0]}" for call in parser.add_argument.call_args_list)


class _ReadOptions(dict):
    """Options that record which of them shardkv reads. Celery reads its own, too."""

    read = frozenset()

    def get(self, name, default=None):
        if inspect.currentframe().f_back.f_globals["__name__"].startswith("shardkv"):
            self.read |= {name}
        return default


def _variables():
    for file in (*(CHECKOUT / "shardkv").rglob("*.py"), *(CHECKOUT / "router").rglob("*.py")):
        names = re.findall(r'"((?:SHARDKV|AWS)_[A-Z0-9_]+)"', file.read_text())
        yield from (f"variable {name}" for name in names if name not in INTERNAL_VARIABLES)


def _url_options():
    module = "shardkv.client.core.url_options"
    if importlib.util.find_spec(module):
        yield from (f"url option {name}" for name in importlib.import_module(module).URL_OPTIONS)


def _logger():
    """A client logs its retries below the logger that the docs name."""
    logger, handler = logging.getLogger("shardkv"), logging.handlers.BufferingHandler(capacity=1000)
    level = logger.level
    logger.setLevel("INFO")
    logger.addHandler(handler)
    try:
        with socket.socket() as refusing, contextlib.suppress(errors.ShardKVError):
            refusing.bind(("127.0.0.1", 0))
            with Client(f"127.0.0.1:{refusing.getsockname()[1]}", timeout=0.2) as db:
                db.get("key")
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
    return ["logger shardkv"] if handler.buffer else []


def _chart():
    section = ""
    values = (CHECKOUT / "configs/helm/shardkv/values.yaml").read_text()
    for indent, key in re.findall(r"^(  )?(\w+):", values, re.MULTILINE):
        section = section if indent else key
        yield f"helm {section}.{key}" if indent else f"helm {key}"


def _modules():
    for path in CLASSES:
        module, _, name = path.rpartition(".")
        if importlib.util.find_spec(module):
            yield from _python(f"python {path}", getattr(importlib.import_module(module), name))
    for owner, name in RETURNED:
        facts = _python(f"python {name}", getattr(sys.modules[owner.scan.__module__], name))
        yield from (fact for fact in facts if ".__init__" not in fact)
    yield from (f"program {module}" for module in PROGRAMS if importlib.util.find_spec(module))
    yield from (f"pickle {path}" for path in PICKLED if pkgutil.resolve_name(path))
    yield f"script {main.main.__module__}:main"


def _plugin():
    pytest_plugin.pytest_addoption(parser := Mock())
    yield from (f"pytest option {call.args[0]}" for call in parser.addini.call_args_list)
    yield from (f"pytest fixture {name}" for name in vars(pytest_plugin) if name.startswith("shardkv_"))
    cluster = pytest_plugin.ShardkvCluster("127.0.0.1:1", "default", Path(), contextlib.ExitStack())
    yield from (f"pytest fixture shardkv_cluster.{name}" for name in vars(cluster) if not name.startswith("_"))


def _python(path, thing):
    yield path
    if inspect.iscoroutinefunction(thing):  # a mock of it can be awaited
        yield f"{path} is async"
    if inspect.isclass(thing):
        ours = [base for base in thing.__mro__ if base.__module__.startswith("shardkv")]
        if issubclass(thing, Exception):
            yield from (f"{path} is {base.__name__}" for base in thing.__mro__[1:-3])
            ours = [thing]
        # Python gives each protocol a `__subclasshook__`, whose form depends on its version.
        for name in {name for base in ours for name in vars(base)} - {"__subclasshook__"}:
            member = getattr(thing, name, None)
            if not name.startswith("_") or (name.endswith("__") and inspect.isfunction(member)):
                yield from _python(f"{path}.{name}", member if inspect.isroutine(member) else None)
        if issubclass(thing, msgspec.Struct):  # such as the settings of a cluster
            for field in msgspec.structs.fields(thing):
                yield from _default(f"{path}.{field.name}", field.default)
        yield from (f"{path}.{name}" for base in ours for name in _attributes(base) if not name.startswith("_"))
    elif inspect.isroutine(thing) and (not path.endswith("__") or path.endswith("__init__")):
        for position, each in enumerate(inspect.signature(thing).parameters.values()):
            if each.name != "self" and each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL):
                yield f"{path}({each.name})"
                if each.kind != each.KEYWORD_ONLY:
                    yield f"{path}({each.name}) at {position}"
                if each.default is not each.empty:
                    yield f"{path}({each.name}) is optional"
                    yield from _default(f"{path}({each.name})", each.default)


def _attributes(kind):
    """Yield the attributes that only instances have: those that the class annotates, or that `__init__` assigns."""
    yield from inspect.get_annotations(kind)
    if inspect.isfunction(initializer := vars(kind).get("__init__")):
        for load, store in pairwise(dis.get_instructions(initializer)):
            owner = load.argval[-1] if isinstance(load.argval, tuple) and load.argval else load.argval
            if store.opname == "STORE_ATTR" and owner == "self":
                yield store.argval


def _commands(path, command):
    yield path
    for option in command.params:
        if isinstance(option, click.Option):
            for flag in (*option.opts, *option.secondary_opts):
                yield f"{path} {flag}"
                if not option.is_flag and option.default is not None:
                    yield from _default(f"{path} {flag}", option.default)
                yield from (f"{path} {flag} {choice}" for choice in getattr(option.type, "choices", ()))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _commands(f"{path} {name}", command.get_command(context, name))


def _configuration():
    config = _first_module("servers.config", "server.config", "config")
    for section in msgspec.inspect.type_info(config.Config).fields:
        for key in getattr(section.type, "fields", ()):
            yield f"config {section.name}.{key.encode_name}"
            yield from _default(f"config {section.name}.{key.encode_name}", key.default)


def _wire():
    yield from (
        f"wire {kind.__name__}.{each.name} {each.value}" for kind in (messages.Op, messages.Kind) for each in kind
    )
    for name, kind in (vars(frames) | vars(messages)).items():
        if inspect.isclass(kind) and issubclass(kind, msgspec.Struct) and not name.startswith("_"):
            if kind.__struct_config__.tag is not None:
                yield f"wire {name} tag {kind.__struct_config__.tag}"
            yield from (f"wire {name}.{field} at {position}" for position, field in enumerate(kind.__struct_fields__))


def printed(address, data, work):
    """Return the fields that commands print with --json. `data`: of the cluster. `work`: an empty directory."""
    with Engine.open(work / "store", workers=0) as store:
        store.put("a", "1")
        store.flush()
        store.put("b", "2")
    paths, facts = {"work": work, "data": data, "log": max((work / "store/wal").iterdir())}, set()
    in_keyspace = [f"{line} --keyspace surface" for line in KEY_COMMANDS.split("; ")]
    for line in ("keyspace create surface --shards 1", *in_keyspace, *OTHER_COMMANDS.split("; ")):
        if not _exists(line.split()):
            continue
        words = [word.format(**paths) for word in line.split()]
        if words[:2] == ["queue", "list"]:
            _make_dead_letter(address)
        if words[:2] == ["table", "list"]:
            _make_table(address)
        result = CliRunner().invoke(main.cli, [*words, "--json"], env={"SHARDKV_ROUTER": address})
        assert result.stdout, (line, result.output, result.exception)
        facts.update(_output(words, result.stdout))
        if words[:2] == ["queue", "put"]:
            paths["job"] = json.loads(result.stdout)["id"]
    return facts


def _exists(words):
    """Whether the running release has the command."""
    command = main.cli
    for name in command_of(words).split():
        command = command and command.get_command(click.Context(command), name)
    return command is not None


def _make_dead_letter(address):
    with Client(address, keyspace="surface", timeout=60) as db:
        db.queue("mail").put({})
        db.queue("mail").take().fail("refused", retry=False)


def _make_table(address):
    user = msgspec.defstruct("User", [("id", int), ("email", str)])
    with Client(address, keyspace="surface", timeout=60) as db:
        db.table(shardkv.Table("users", user, key="id", unique={"email": "email"})).put(user(1, "ann@example.org"))


def printed_in_changes(work):
    """Return the same for the commands that change a cluster, and what its servers answer. `work`: as above."""
    run = partial(_run_in, work)
    facts, data = set(), work / "shardkv-data"
    ports = {"port": _free_port(), "web_port": _free_port()}
    try:
        for line in CHANGING_COMMANDS.format(**ports).split("; "):
            if _exists(line.split()):
                facts.update(run(*line.split()))
            if line == "backup unlock b":  # by now, the metrics of backups have values
                facts.update(_served(**ports))
    except BaseException:
        run("cluster", "down")
        raise
    shutil.rmtree(data / "meta")
    return {*facts, *run("meta", "rebuild", data), *_printed_by_standby(work / "standby")}


def _printed_by_standby(work):
    if not _exists(["standby", "create"]):
        return
    work.mkdir()
    _run_in(work, "cluster", "up", "--detach", "--nodes=1", "--shards=1", f"--port={_free_port()}")
    try:
        for line in STANDBY_COMMANDS.split("; "):
            yield from _run_in(work, *line.split())
    finally:
        _run_in(work, "cluster", "down")


def _run_in(work, *words):
    """Run a command in a directory, and return the fields that it prints."""
    command = [sys.executable, "-m", "shardkv", *words, "--json"]
    if command_of(words) in ("backup follow", "standby run"):  # they never end
        with subprocess.Popen(command, cwd=work, stdout=subprocess.PIPE) as process:
            if words[0] == "backup":
                process.stdout.readline()  # it reports this moment to the cluster before it prints the next
            line = process.stdout.readline()
            process.terminate()
        return _output(words, line)
    done = subprocess.run(command, cwd=work, capture_output=True)
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return _output(words, done.stdout)


def _served(port, web_port):
    """Yield the HTTP routes, the metrics with their labels, and the fields of Redis's INFO."""
    with Client(f"127.0.0.1:{port}", direct=False, timeout=60) as db:
        db.put("a", "1")
    if hasattr(shardkv.Admin, "set_size"):
        _show_queue_and_size(port, web_port)
    routes = [("router", port, "/ready"), *(("web", web_port, path) for path in ("/", "/metrics?local=1", "/metrics"))]
    for process, at, path in routes:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", at, timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            yield f"http {process} {path} {response.status}"
            text = response.read().decode()
        for name, labels in re.findall(r"^(shardkv_\w+)(?:\{(.*)\})? ", text, re.MULTILINE):
            yield f"metric {name}"
            yield from (f"metric {name} {label}" for label in re.findall(r'(\w+)="', labels))
    with redis.Redis("127.0.0.1", port) as db:
        yield from (f"info {field}" for field in db.info("default") if field != "db0")


def _show_queue_and_size(port, web_port):
    """Create a queue and a maximum size, and wait for their metrics, which are gathered in the background."""
    with shardkv.Admin(f"127.0.0.1:{port}", timeout=60) as admin, Client(f"127.0.0.1:{port}", timeout=60) as db:
        admin.set_size("default", "1G", when_full="evict")
        db.queue("mail").put({})
    deadline = time.monotonic() + 60
    text = ""
    while not all(re.search(pattern, text, re.MULTILINE) for pattern in (r'queue="mail"', r"^\w+_evict")):
        assert time.monotonic() < deadline, text
        time.sleep(0.5)
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", web_port, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()


def command_of(words):
    return " ".join(words[: 2 if words[0] in GROUPS else 1])


def _output(words, text):
    try:
        values = [json.loads(text)]
    except ValueError:
        values = [json.loads(each) for each in text.splitlines()]
    return _fields(f"json {command_of(words)} ", values)


def _free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def _fields(path, value):
    if isinstance(value, list):
        for each in value:
            yield from _fields(path, each)
    elif isinstance(value, dict) and not path.endswith(USERS_NAMES):
        for name, each in value.items():
            yield f"{path}.{name}"
            yield from _fields(f"{path}.{name}", each)


def refresh():
    with tempfile.TemporaryDirectory() as work:
        facts = printed_in_changes(Path(work))
    port = _free_port()
    with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
        cluster, data = [sys.executable, "-m", "shardkv", "cluster"], f"{work}/data"
        subprocess.run([*cluster, "up", "--detach", "--nodes=1", f"--port={port}", "--data-dir", data], check=True)
        try:
            facts |= declared() | adapters() | printed(f"127.0.0.1:{port}", data, Path(work))
        finally:
            subprocess.run([*cluster, "down", "--data-dir", data], check=True)
    LIST.write_text("".join(f"{fact}\n" for fact in sorted({*LIST.read_text().splitlines(), *facts})))


if __name__ == "__main__":
    refresh()
