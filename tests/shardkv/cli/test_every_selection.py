"""Every command, with each way of naming a cluster and a keyspace. A new command must join one of the lists."""

import functools
import json
import re
import shlex
from pathlib import Path

import pytest

import shardkv.cli
from shardkv import Admin, AsyncClient, Client
from shardkv.backup import list_backups
from shardkv.client.core.connection_settings import DEFAULT_KEYSPACE, to_target
from tests.shardkv.cli.command_tree import commands
from tests.shardkv.cli.kept_cluster import keep_cluster
from tests.worlds.cluster import cluster_world
from tests.worlds.ports import free_port
from tests.worlds.waiting import until

IN_A_KEYSPACE = """
    put k v; get k; delete k; pop k; incr k; batch k v; exists k; ttl k; expire k 1; persist k; scan; range a b; count;
    delete-range --prefix k --yes; drop-range --prefix k --yes; watch k; lock name true; ping; shell; bench;
    import rows.jsonl; export out.jsonl;
    table export t out.csv; table get t 1; table import t rows.jsonl; table list; table query t; table show t;
    table verify t;
    queue cancel q 066517289880003f9a01c2d7; queue find q 066517289880003f9a01c2d7;
    queue jobs q; queue list;
    queue purge-dead q --all --yes; queue purge-waiting q --yes; queue put q x; queue retry q --all; queue show q;
    backup restore b; cluster free-history --all; cluster hot; user grant u read; user revoke u read
"""
NARROWED_ONLY_BY_OPTION = "backup create b; backup follow b; cluster history; cluster verify; shard list"
IN_A_CLUSTER = """
    cluster add-node; cluster compact; cluster forget n; cluster forget-loss k; cluster rebalance; cluster recover n;
    cluster remove-node n; cluster set-replicas 3; cluster settings; cluster slow; cluster status; cluster wait;
    cluster resize 1; cluster clients; cluster disconnect 3f9a1c0b72de;
    backup unfollow; backup verify b --repair;
    standby cancel; standby check; standby create b; standby dismiss; standby promote; standby resume-writes;
    standby run b; standby stop-writes; standby switch --from 127.0.0.1:1;
    shard merge 1 2; shard move 1 n; shard split 1; keyspace create k; keyspace drop k; keyspace list; keyspace set k;
    job cancel 1; job list; job pause 1; job resume 1; job show 1; job watch 1;
    user add u; user list; user remove u; user rotate u; web
"""
IN_A_DIRECTORY = "cluster down; cluster logs; cluster renew-certificate; cluster restart --rolling; meta rebuild"
ON_THIS_MACHINE = """
    host check; host close-old-access; host kubernetes-secret; host rebuild-metadata; host remove;
    host renew-certificates; host restart; host secret add; host secret drop-old; host secret new; host service;
    host uninstall; host up; host upgrade;
    store compact; store inspect; store repair; store stats; store upgrade; store verify
"""
WITHOUT_A_CLUSTER = """
    cluster up; meta run; node run; router run; completion; queue work; backup list; backup new-key; backup prune;
    backup unlock
"""
"""They start one, work on a location, or leave the choice to a program."""

WAYS = {
    "options": ("", "--router {address} --keyspace shop", "shardkv://{other}/crm"),
    "options before the command": ("--router {address} --keyspace shop", "", "shardkv://{other}/crm"),
    "option and URL": ("", "--router shardkv://{address}/crm --keyspace shop", "{other}"),
    "directory": ("", "--data-dir {directory} --keyspace shop", "shardkv://{other}/crm"),
    "URL": ("", "--router shardkv://{address}/shop", "shardkv://{other}/crm"),
    "URL before the command": ("--router shardkv://{address}/shop", "", "shardkv://{other}/crm"),
    "URL in the environment": ("", "", "shardkv://{address}/shop"),
}
"""The words before and after a command, and SHARDKV_ROUTER. Each selects the keyspace shop at {address}."""
URL_WAYS = [name for name in WAYS if name.startswith("URL")]


def lines(*lists):
    return [line.strip() for each in lists for line in each.split(";")]


@functools.cache
def command_of(line):
    return next((name, command) for name, command in commands() if f"{line} ".startswith(f"{name} "))


@pytest.fixture
def run_by(run, monkeypatch):
    def run_line(way, line, *, has_keyspace=True, stdin=b"", **places):
        before, after, variable = (each.format(other="127.0.0.1:1", **places) for each in WAYS[way])
        monkeypatch.setenv("SHARDKV_ROUTER", variable)
        options = f"{before} {command_of(line)[0]} {after}"
        if not has_keyspace:
            options = options.replace("--keyspace shop", "")
        return run(*shlex.split(options + line.removeprefix(command_of(line)[0])), stdin=stdin)

    return run_line


def test_every_command_is_in_the_list_that_fits_its_options():
    expected = {}
    for options, lists in [
        ({"--router", "--keyspace"}, [IN_A_KEYSPACE, NARROWED_ONLY_BY_OPTION]),
        ({"--router"}, [IN_A_CLUSTER, IN_A_DIRECTORY]),
        (set(), [ON_THIS_MACHINE, WITHOUT_A_CLUSTER]),
    ]:
        expected |= {command_of(line)[0]: options for line in lines(*lists)}
    flags = {name: {flag for each in command.params for flag in each.opts} for name, command in commands()}
    assert {name: found & {"--router", "--keyspace"} for name, found in flags.items()} == expected


class Opened(BaseException):
    pass


@pytest.mark.parametrize("way", WAYS)
def test_every_command_opens_the_selected_cluster_and_keyspace(run_by, way, tmp_path, monkeypatch):
    def stop(self, addresses, *_, keyspace=DEFAULT_KEYSPACE, **__):
        target = to_target(addresses)
        raise Opened(str(target), target.keyspace if keyspace is DEFAULT_KEYSPACE else keyspace)

    for kind in (Admin, Client, AsyncClient):
        monkeypatch.setattr(kind, "__init__", stop)
    monkeypatch.setattr("shardkv.servers.web.process.WebProcess.__init__", stop)
    monkeypatch.setattr("shardkv.cli.admin.backup_maintenance.verify_backups", lambda *_, **__: None)
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text('{"key": "k", "value": "v"}\n')
    port = free_port()
    keep_cluster(tmp_path / "data", bind="127.0.0.1", port=port)
    places = {"address": f"127.0.0.1:{port}", "directory": tmp_path / "data"}
    for line in lines(IN_A_KEYSPACE, NARROWED_ONLY_BY_OPTION, IN_A_CLUSTER):
        has_keyspace = line not in lines(IN_A_CLUSTER)
        if (line, way) == ("cluster status", "directory"):  # it asks the launcher, not a router
            assert str(places["directory"]) in str(run_by(way, line, has_keyspace=False, **places))
            continue
        with pytest.raises(Opened) as opened:
            pytest.fail(f"{line}: {run_by(way, line, has_keyspace=has_keyspace, **places)}")
        address, keyspace = opened.value.args
        assert address == places["address"], line
        assert keyspace == "shop" or line not in lines(IN_A_KEYSPACE), line


@pytest.mark.parametrize("way", ["options before the command", "URL before the command", "URL in the environment"])
def test_a_command_for_a_directory_refuses_the_address_of_another_cluster(run_by, way, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keep_cluster(tmp_path / "shardkv-data", bind="127.0.0.1", port=free_port())
    for line in lines(IN_A_DIRECTORY):
        done = run_by(way, line, has_keyspace=False, address="127.0.0.1:2")
        assert done.code == 2 and "selects the cluster at 127.0.0.1:2" in done.err, line


def test_a_command_for_a_directory_refuses_an_address_beside_its_directory(run, tmp_path):
    for line in lines(IN_A_DIRECTORY):
        directory = [str(tmp_path)] if line == "meta rebuild" else ["--data-dir", str(tmp_path)]
        done = run("--router", "127.0.0.1:1", *line.split(), *directory)
        assert done.code == 2 and "both select a cluster" in done.err, line


@pytest.mark.parametrize("option", ["--router", "--data-dir", "--keyspace"])
def test_an_empty_option_selects_nothing(run, router, option):
    assert f"{option} is empty" in run("delete-range", "--all", "--yes", option, "").err
    assert option == "--data-dir" or f"{option} is empty" in run(option, "", "backup", "restore", "b").err
    assert not router.requests


def test_the_shell_selects_like_the_command_line(run, shared_cluster):
    first, second, third = (shared_cluster.new_keyspace(shards=1) for _ in range(3))
    url = f"shardkv://{shared_cluster.address}"
    typed = (
        f"put a 1\nuse {second}\nput b 1\nincr c --timeout 9\nincr d --router {url}/{third}\nincr e --router {url}\n"
    )
    assert run("shell", "--router", f"{url}/{first}", stdin=typed.encode()).code == 0
    for keyspace, keys in {first: b"a", second: b"bce", third: b"d"}.items():
        with shared_cluster.client(keyspace=keyspace) as db:
            assert b"".join(db.scan(keys_only=True)) == keys


def test_only_one_function_asks():
    for path in Path(shardkv.cli.__file__).parent.rglob("*.py"):
        text = path.read_text()
        assert text.count("click.confirm(") == (path.name == "options.py"), path
        assert not re.search(r"\byes\b.*isatty", text), path


# What the commands then do, on a cluster with the keyspaces default, shop and crm


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    directory = tmp_path_factory.mktemp("selection")
    with cluster_world(directory, "--nodes", "1", "--shards", "1") as world, Admin(world.address) as world.admin:
        for name in ("shop", "crm"):
            world.admin.create_keyspace(name, shards=1)
        world.admin.add_user("ann")
        put_everywhere(world, "old")
        world.location = directory / "backups"
        world.admin.create_backup(world.location)
        yield world


def put_everywhere(world, value):
    for name in ("default", "shop", "crm"):
        with world.client(keyspace=name, timeout=60) as db:
            db.put("user:1", value)


def changed(world):
    """Return the keyspaces that have lost the value "new"."""
    found = set()
    for name in ("default", "shop", "crm"):
        with world.client(keyspace=name, timeout=60) as db:
            found |= {name} if db.get("user:1") != b"new" else set()
    return found


@pytest.fixture(params=[each if "environment" in each else pytest.param(each, marks=pytest.mark.long) for each in WAYS])
def run_in_shop(request, run_by, world):
    def run_line(line, **options):
        return run_by(request.param, line, address=world.address, directory=world.data_dir, **options)

    run_line.is_url = request.param in URL_WAYS
    return run_line


@pytest.mark.parametrize(
    "line",
    [
        "backup restore {location} --prefix user:",
        "backup restore {location} --replace",
        "delete-range --all",
        pytest.param("drop-range --prefix user:", marks=pytest.mark.long),
        pytest.param("import {rows} --bulk --replace", marks=pytest.mark.long),
    ],
)
def test_a_deletion_needs_yes_and_changes_only_the_selected_keyspace(run_in_shop, world, line, tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"key": "k", "value": "v"}\n')
    line = line.format(location=world.location, rows=tmp_path / "rows.jsonl")
    put_everywhere(world, "new")
    done = run_in_shop(line)
    assert done.code == 2 and "pass --yes" in done.err and not changed(world)
    assert run_in_shop(f"{line} --yes").code == 0 and changed(world) == {"shop"}


def test_a_grant_and_freed_history_are_those_of_the_selected_keyspace(run_in_shop, world):
    assert run_in_shop("user grant ann read").code == 0
    assert [each.keyspace for each in world.admin.users()[0].grants] == ["shop"]
    assert run_in_shop("user revoke ann read").code == 0 and not world.admin.users()[0].grants
    for name in ("shop", "crm"):
        with world.client(keyspace=name) as db, db.watch(prefix="user:"):
            until(lambda: world.admin.history(name))  # noqa: B023
    freed = json.loads(run_in_shop("cluster free-history --all --yes --json").out)["freed"]
    assert {each["keyspace"] for each in freed} == {"shop"} and world.admin.history("crm")


def test_a_url_never_narrows_what_is_saved_or_listed(run_in_shop, tmp_path, monkeypatch):
    expected = ["crm", "default", "shop"] if run_in_shop.is_url else ["shop"]
    followed = []
    monkeypatch.setattr(Admin, "follow_backup", lambda *_, keyspaces, **__: followed.append(keyspaces))
    assert run_in_shop(f"backup create {tmp_path}").code == run_in_shop(f"backup follow {tmp_path}").code == 0
    assert list_backups(tmp_path)[0].keyspaces == expected
    assert followed == [None if run_in_shop.is_url else ("shop",)]
    shards = json.loads(run_in_shop("shard list --json").out)["shards"]
    assert sorted({each["keyspace"] for each in shards}) == expected


def test_a_change_of_all_keyspaces_is_refused_if_one_is_selected(run_in_shop, world):
    put_everywhere(world, "new")
    for line in ("cluster set-replicas 1 --yes", f"standby create {world.location} --replace --yes"):
        done = run_in_shop(line)
        assert done.code == 2 and ("shop is selected" if run_in_shop.is_url else "--keyspace") in done.err
    assert not changed(world)


def test_a_right_on_the_cluster_is_not_granted_if_a_keyspace_is_selected(run_in_shop, world):
    for right in ("admin", "backup", "monitor"):
        assert run_in_shop(f"user grant ann {right}").code == 2
    assert not world.admin.users()[0].grants


def test_a_prefix_without_a_keyspace_means_default(run, world):
    put_everywhere(world, "new")
    done = run("backup", "restore", str(world.location), "--prefix", "user:", "--yes", "--router", world.address)
    assert done.code == 0 and changed(world) == {"default"}


@pytest.mark.long
def test_the_url_of_an_admin_narrows_its_changes_too(world, tmp_path):
    from shardkv_node.bulk import bulk_load

    (tmp_path / "rows.jsonl").write_text('{"key": "k", "value": "v"}\n')
    put_everywhere(world, "new")
    with Admin(f"shardkv://{world.address}/shop") as admin:
        admin.restore_backup(world.location, replace=True)
        assert changed(world) == {"shop"}
        assert admin.create_backup(tmp_path / "backups").keyspaces == ["crm", "default", "shop"]
        admin.grant("ann", "write"), admin.grant("ann", "monitor")
        assert [each.keyspace for each in admin.users()[0].grants] == ["shop", ""]
        admin.revoke("ann", "write"), admin.revoke("ann", "monitor")
        bulk_load(admin, [tmp_path / "rows.jsonl"], "crm", replace=True, build_dir=tmp_path)
        assert changed(world) == {"shop", "crm"}
