"""`host service`, with its files in a temporary directory and a stand-in for systemd. See also test_systemd.py."""

import json
import os
import random
import shutil
import subprocess
from pathlib import Path
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from shardkv.backup.location.key_file import KEY_VARIABLE, create_key_file
from shardkv.cli.admin import host as commands
from shardkv.cli.admin import host_service
from shardkv.errors import InvalidArgument, LaunchError, ShardKVError, UnsupportedFormat
from shardkv.host import adoption, layout, machine, uninstall
from shardkv.host.machine import Machine
from shardkv.host.optional import changes, checks, probe, record, request, units
from shardkv.host.optional.record import ServiceRecord, read_service, read_services
from shardkv.host.optional.variables import parse_variables, stored_variables, variables_text
from tests.deployment.host_records import HOST, adopting
from tests.worlds.s3_mock import LOCATION, mock_s3

SECRET = "it's a $ecret \\ #1"
S3_FILE = f'export AWS_ACCESS_KEY_ID=id\n\n# A comment\nAWS_SECRET_ACCESS_KEY="{SECRET}"\n'


class Box:
    """A machine with a cluster of `cluster up`. Every probe passes, and no unit really runs."""

    def __init__(self, directory):
        self.directory = directory
        self.units = directory / "units"
        self.active, self.enabled, self.commands = set(), set(), []
        self.broken = set()
        """Units with a setting that systemd rejects."""
        self.steps_left = None
        """Interrupt a command after this many changes."""
        for path in (self.units, directory / "shardkv-data/run"):
            path.mkdir(parents=True)
        (directory / "shardkv-data/run/cluster.json").write_text("{}")

    def run(self, line, input=None):
        return CliRunner().invoke(commands.host, line.split(), input, catch_exceptions=False, standalone_mode=False)

    def service(self, line, input=None):
        return self.run(f"service {line}", input).output

    def files(self):
        return {path: path.is_file() and path.read_text() for path in self.directory.rglob("*")}

    def will(self, changer, change):
        if self.steps_left is not None:
            self.steps_left -= 1
            if self.steps_left < 0:
                raise InterruptedError
        changer.changes.append(change)
        return not changer.dry_run

    def execute(self, changer, program, *words):
        if not changer.will(" ".join([program, *words])):
            return
        self.commands.append(" ".join([program, *words]))
        if program == "rm":
            for path in words:
                os.unlink(path)
            return
        verb, named = words[0], {word for word in words[1:] if not word.startswith("-")}
        assert all((self.units / name).exists() for name in named)
        if (verb == "stop" or "--now" in words) and named & self.broken - self.active:
            raise LaunchError("Unit not loaded.")
        self.active = self.active | named if verb == "restart" else self.active
        self.active = self.active - named if verb == "stop" else self.active
        self.enabled = self.enabled | named if verb == "enable" else self.enabled
        self.enabled = self.enabled - named if verb == "disable" else self.enabled

    def output_of(self, *command):
        if command[0] == "systemd-analyze":
            return "" if command[-1] == "soon" else "Next elapse"
        shown = {
            "--property=LoadState": "bad-setting" if command[-1] in self.broken else "loaded",
            "--property=ActiveState": "active" if command[-1] in self.active else "inactive",
            "--property=SubState": "running" if command[-1] in self.active else "dead",
            "--property=UnitFileState": "enabled" if command[-1] in self.enabled else "disabled",
        }
        return shown.get(command[3], "")


@pytest.fixture
def box(tmp_path, monkeypatch):
    box = Box(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(shutil, "chown", Mock())
    for name in ("ETC", "HOST_FILE", "DATA"):
        monkeypatch.setattr(layout, name, f"{tmp_path}{getattr(layout, name)}")
    Path(layout.ETC).parent.mkdir()
    monkeypatch.setattr(units, "unit_file", lambda name: f"{box.units}/shardkv-{name}.service")
    monkeypatch.setattr(Machine, "will", lambda changer, change: box.will(changer, change))
    monkeypatch.setattr(Machine, "run", lambda changer, *command: box.execute(changer, *command))
    for module in (machine, request):
        monkeypatch.setattr(module, "output_of", box.output_of)
    for module in (changes, checks):
        monkeypatch.setattr(module, "probe", Mock(side_effect=lambda service, variables: []))
    for name in ("check_system", "check_port", "_wait_for_page"):
        monkeypatch.setattr(changes, name, Mock())
    return box


def test_a_repeated_command_changes_only_what_it_names(box):
    create_key_file("key")
    box.service("backup vault --keep 3 --verify daily/28 --key-file key --env-file -", S3_FILE)
    first = read_service("backup")
    assert (first.location, first.key_file) == (f"{box.directory}/vault", f"{box.directory}/key")
    assert box.active == box.enabled == {"shardkv-backup.timer"}
    assert json.loads(box.service("backup --json"))["changes"] == []
    box.service("backup --schedule hourly")
    assert read_service("backup") == replace(first, schedule="hourly")
    assert "OnCalendar=hourly" in (box.units / "shardkv-backup.timer").read_text()
    box.service("follow vault")
    assert stored_variables("follow") == stored_variables("backup")
    assert stored_variables("follow")["AWS_SECRET_ACCESS_KEY"] == SECRET
    listed = json.loads(box.service("--json"))["services"]
    assert [(each["name"], each["state"]) for each in listed] == [("backup", "scheduled"), ("follow", "running")]


def test_a_service_records_and_prints_its_cluster_and_its_location(box):
    changes.probe.side_effect = lambda service, variables: ["cluster_id=shop", "location_id=00ff"]
    for name in ("backup", "follow", "standby"):
        os.makedirs("vault", exist_ok=True)
        printed = box.service(f"{name} vault")
        assert f"cluster shop in {box.directory}/shardkv-data, and location 00ff" in printed and "at boot" in printed
        assert "--cluster-id shop --location-id 00ff" in (box.units / f"shardkv-{name}.service").read_text()
    changes.probe.side_effect = lambda service, variables: ["cluster_id=blog", f"location_id={service.location_id}"]
    assert "no longer serves cluster shop" in box.service("backup")
    assert read_service("backup").location_id == "00ff", "the probe must get the id, to check it"


def test_a_second_service_expects_the_id_of_its_location(box):
    """If the share is unmounted, it must not give the bare mount point another id."""
    changes.probe.side_effect = lambda service, variables: ["location_id=00ff"]
    box.service("backup vault")
    changes.probe.side_effect = lambda service, variables: [f"location_id={service.location_id or 'new'}"]
    box.service("follow vault")
    assert read_service("follow").location_id == "00ff"


def test_the_folder_of_a_second_cluster_does_not_get_the_backups_of_the_first(box, monkeypatch):
    box.service("backup vault")
    shutil.copytree("shardkv-data", "blog/shardkv-data")
    monkeypatch.chdir("blog")
    before = box.files()
    with pytest.raises(InvalidArgument, match="Choose one with --data-dir"):
        box.service("backup other")
    assert box.files() == before
    box.service("backup --keep 3")
    assert "no longer serves the cluster in" in box.service("backup other --data-dir shardkv-data")


def test_secrets_are_only_in_a_file_of_root(box):
    printed = box.service("follow s3://bucket/kv --env-file -", S3_FILE) + box.service("") + box.service("--json")
    assert "$ecret" not in printed + str(box.commands)
    (path,) = [path for path, text in box.files().items() if text and "$ecret" in text]
    assert path.stat().st_mode & 0o777 == 0o600
    show = f'set -a; . {path}; printf %s "$AWS_SECRET_ACCESS_KEY"'
    assert subprocess.check_output(["sh", "-c", show], text=True) == SECRET


def test_a_new_location_gets_the_environment_of_the_command_once(box, monkeypatch):
    create_key_file("key")
    monkeypatch.setenv(KEY_VARIABLE, "key")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "first")
    assert "(encrypted)" in box.service("follow s3://bucket/kv")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "second")
    box.service("follow --every 1s")
    assert stored_variables("follow")["AWS_ACCESS_KEY_ID"] == "first"
    assert "backup unfollow s3://bucket/kv --key-file" in box.service("follow elsewhere")


@pytest.mark.parametrize(
    "line", ["hunter2", "AWS_KEY=hunter2 more", "AWS_KEY='hunter2", "hunter2=", "AWS_KEY=hunter2\0"]
)
def test_a_bad_variable_is_named_only_by_its_line(line):
    with pytest.raises(InvalidArgument, match="Line 2") as caught:
        parse_variables(f"AWS_REGION=here\n{line}", "the file")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("backup", "needs a location"),
        ("backup unmounted/vault", "no directory"),
        ("backup shardkv-data/vault", "inside the data directory"),
        ("backup nas:vault", "remote address"),
        ("backup s3://id:hunter2@bucket", "not valid"),
        (f"backup vault --key-file {'ab' * 32}", "instead of the path"),
        ("backup plain --key-file key", "without a key"),
        ("backup vault --schedule soon", "calendar"),
        ("backup vault --data-dir nowhere", "no cluster"),
        ("follow --every 0", "every"),
        ("standby vault", "no directory"),
    ],
)
def test_what_cannot_work_changes_nothing(box, line, message):
    create_key_file("key")
    box.service("follow plain")
    before = box.files()
    with pytest.raises(InvalidArgument, match=message) as caught:
        box.service(line)
    assert box.files() == before and "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "line",
    ["follow vault --keep 3", "monitoring vault", "backup --remove --keep 3", "--remove", "backup vault --verify 1/28"],
)
def test_an_option_without_an_effect_is_refused(box, line):
    with pytest.raises(click.UsageError):
        box.service(line)


def test_the_old_settings_stay_after_a_failed_probe_or_a_dry_run(box):
    box.service("follow vault")
    before, box.commands = box.files(), []
    box.service("follow other --dry-run")
    box.service("follow --remove --dry-run")
    changes.probe.side_effect = InvalidArgument("Refused.")
    with pytest.raises(InvalidArgument, match="Refused"):
        box.service("follow other")
    assert box.files() == before and not box.commands


@pytest.mark.parametrize("name", ["shardkv-backup.service", "shardkv-backup.timer"])
def test_a_unit_of_the_operator_is_left_alone(box, name):
    box.service("backup vault")
    (box.units / name).write_text("[Unit]\n")
    box.commands = []
    with pytest.raises(InvalidArgument, match="not written by this command"):
        box.service("backup --keep 2")
    changes.refresh(Machine(print, dry_run=False), None, restarts_all=True)
    done = box.run("check")
    assert done.return_value == 1 and "is your own" in done.output and not box.commands
    assert "are removed: backup" in box.run("uninstall").output
    assert [path.name for path in box.units.iterdir()] == [name] and name not in str(box.commands)
    assert (box.units / name).read_text() == "[Unit]\n" and not read_services()


def test_the_check_names_a_remedy_that_works(box):
    box.service("follow vault")
    for fault, code in ((lambda: box.active.clear(), 2), (lambda: box.enabled.clear(), 1)):
        assert box.run("check").return_value == 0
        fault()
        done = box.run("check")
        assert done.return_value == code and "`shardkv host service follow`" in done.output
        box.service("follow")
    for path in (box.units / "shardkv-follow.service", Path(record.variables_file("follow"))):
        path.unlink()
        assert "is missing. Run `shardkv host service follow`" in box.run("check").output
        box.service("follow")
    assert box.run("check").return_value == 0
    checks.probe.side_effect = InvalidArgument("Refused.")
    assert "Problem: Refused. (check: services)" in box.run("check").output
    os.rmdir("vault")
    assert "Mount its disk" in box.run("check").output
    with pytest.raises(InvalidArgument, match="Mount its disk"):
        box.service("follow")


def test_a_restart_writes_the_new_units_and_respects_a_pause(box):
    for line in ("follow vault", "monitoring", "backup vault"):
        box.service(line)
    current, box.commands = box.files(), []
    (box.units / "shardkv-follow.service").write_text(f"{units.MARK} of an earlier release")
    box.enabled.remove("shardkv-monitoring.service")
    changes.refresh(Machine(print, dry_run=False), None, restarts_all=True)
    assert box.files() == current
    assert "systemctl restart shardkv-follow.service" in box.commands and "monitoring" not in str(box.commands)
    assert "systemctl restart shardkv-backup.service" not in box.commands


def test_a_service_that_cannot_be_updated_is_a_failure_that_stops_no_other(box, monkeypatch):
    def refresh(machine, service, host, *, restarts):
        raise InvalidArgument(f"{service.name} did not start.")

    box.service("follow vault"), box.service("monitoring")
    monkeypatch.setattr(changes, "_refresh", refresh)
    changes.refresh(machine := Machine(print, dry_run=False), None, restarts_all=True)
    assert sorted(machine.failures) == ["follow did not start.", "monitoring did not start."]


def test_the_services_of_an_adopted_cluster_must_move_before_its_old_access_closes(box):
    box.service("follow vault")
    changer = Machine(print, dry_run=False)
    assert not changes.remove_with_cluster(changer, adopting("shardkv-data")), "that cluster goes back"
    adopted = adopting("shardkv-data", "done")
    with pytest.raises(InvalidArgument, match="`shardkv host service follow`"):
        adoption.close_old_access(Machine(print, dry_run=True), adopted)
    assert "old access" in str([*checks.service_findings(adopted)])
    assert changes.remove_with_cluster(changer, adopted) == ["follow"]


def test_a_repeated_command_moves_a_service_only_to_the_cluster_that_has_adopted_its_own(box, monkeypatch):
    box.service("follow vault")
    monkeypatch.setattr(request, "_owner", lambda data_dir: (os.getuid(), os.getgid()))
    for host, moves in ((HOST, False), (adopting("shardkv-data"), False), (adopting("shardkv-data", "done"), True)):
        for module in (layout, host_service):
            monkeypatch.setattr(module, "read_host", Mock(return_value=host))
        box.service("follow")
        assert ("User=shardkv" in (box.units / "shardkv-follow.service").read_text()) == moves


def test_the_units_follow_the_addresses_of_the_peers(box, monkeypatch):
    for module in (layout, host_service):
        monkeypatch.setattr(module, "read_host", lambda: HOST)
    monkeypatch.setattr(request, "_owner", lambda data_dir: (os.getuid(), os.getgid()))
    with pytest.raises(InvalidArgument, match="Omit --data-dir"):
        box.service("follow vault --data-dir shardkv-data")
    box.service("follow vault")
    changer = Machine(print, dry_run=False)
    changes.refresh(changer, HOST, restarts_all=False)
    assert not changer.changes
    changes.refresh(changer, replace(HOST, founders={"127.0.0.9": "etcd-1"}), restarts_all=False)
    assert "127.0.0.9:7400" in (box.units / "shardkv-follow.service").read_text()
    assert changer.changes[-1] == "systemctl restart shardkv-follow.service"


def test_a_change_reaches_the_running_service_wherever_it_is_interrupted(box):
    box.service("follow vault")
    for steps in range(5):
        box.commands, box.steps_left = [], steps
        with pytest.raises(ShardKVError):
            box.service(f"follow --every {steps + 1}")
        box.steps_left = None
        box.service(f"follow --every {steps + 1}")
        assert box.commands[-1] == "systemctl restart shardkv-follow.service"


@pytest.mark.parametrize("steps", range(4))
def test_a_new_location_gets_its_variables_wherever_it_is_interrupted(box, steps):
    box.service("backup s3://new/kv --env-file -", S3_FILE)
    box.service("follow s3://old/kv --env-file -", "AWS_ACCESS_KEY_ID=old")
    box.steps_left = steps
    with pytest.raises(ShardKVError):
        box.service("follow s3://new/kv")
    box.steps_left = None
    box.service("follow s3://new/kv")
    assert stored_variables("follow") == stored_variables("backup")


def test_a_unit_that_systemd_cannot_load_can_be_changed_and_removed(box):
    box.service("follow vault")
    box.active, box.broken = set(), {"shardkv-follow.service"}
    box.service("follow --every 1s")
    box.active = set()
    box.service("follow --remove")
    assert not (read_services() or box.enabled or [*box.units.iterdir()])


def test_the_check_reports_a_backup_that_its_timer_cannot_start(box):
    box.service("backup vault")
    box.broken = {"shardkv-backup.service"}
    assert "shardkv-backup.service has failed" in box.run("check").output


def test_commands_in_any_order_finish_after_an_interruption(box):
    rng, wanted = random.Random(1), {}
    for location in "ab":
        os.mkdir(location)
    for _ in range(25):
        name, location = rng.choice(["backup", "follow", "standby"]), rng.choice(["a", "b", None])
        line = f"{name} {location or '--remove'}"
        box.steps_left = rng.randrange(7)
        try:
            box.service(line)
        except ShardKVError:
            assert box.steps_left < 0
        box.steps_left = None
        box.service(line)
        wanted = {each: at for each, at in (wanted | {name: location}).items() if at}
        assert {each.name: Path(each.location).name for each in read_services()} == wanted
        assert box.active == box.enabled == {*map(units.enabled_unit, wanted)}
        texts = {path: text for each in read_services() for path, text in units.unit_texts(each, None).items()}
        assert {path: path.read_text() for path in box.units.iterdir()} == texts
    uninstall.uninstall(Machine(print, dry_run=False), delete_last_copy=False)
    assert not (box.active or [*box.units.iterdir()] or os.listdir(layout.ETC))


@pytest.mark.parametrize(
    ("fails", "code", "steps"),
    [
        ("", 0, "wait create verify prune"),
        ("wait", 0, "wait create verify prune"),
        ("create", 1, "wait create"),
        ("verify", 1, "wait create verify prune"),
        ("prune", 1, "wait create verify prune"),
    ],
)
def test_the_scheduled_backup_fails_if_any_step_does(fails, code, steps):
    service = ServiceRecord(name="backup", user=0, group=0, location="/my 'backups'", keep=3, verify="daily/28")
    stand_in = ["sh", "-c", f'(IFS="|"; echo "$*"); [ "$2" != "{fails}" ]', "sh"]
    done = subprocess.run([*units._command(service, None)[:4], *stand_in], capture_output=True, text=True)
    calls = [line.split("|") for line in done.stdout.splitlines()]
    assert (done.returncode, [call[1] for call in calls]) == (code, steps.split())
    assert all(call[-1] == service.location for call in calls[1:])
    assert fails == "create" or ("--share|daily/28" in done.stdout and "--keep|3" in done.stdout)


def test_the_record_of_format_1(box):
    golden = (Path(__file__).parent / "golden/service-1.json").read_text()
    path = Path(record.record_file("backup"))
    path.parent.mkdir(parents=True)
    path.write_text(golden)
    service = read_service("backup")
    assert (service.keep, service.schedule, service.group) == (7, "Sun 02:30", 1001)
    assert parse_variables(variables_text(service, {"AWS_KEY": SECRET}), "") == {"AWS_KEY": SECRET}
    path.write_text(golden.replace('"format": 1', '"format": 2'))
    with pytest.raises(UnsupportedFormat):
        read_service("backup")


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can start a process with the groups of a user")
def test_the_probe_tries_the_key_and_each_right_and_leaves_nothing(shared_cluster, tmp_path):
    service = ServiceRecord(name="follow", data_dir=str(shared_cluster.data_dir), user=0, group=0, location=LOCATION)
    with mock_s3() as server:
        variables = {name: value for name, value in os.environ.items() if name.startswith(("AWS_", "NO_PROXY"))}
        assert probe.probe(service, variables) == [] and not server.objects
        for refused in ("LIST", "PUT", "DELETE"):
            server.fault = lambda method, key, refused=refused: 403 if method == refused else None
            with pytest.raises(InvalidArgument, match="follow cannot work"):
                probe.probe(service, variables)
        assert "no backup yet" in probe.probe(replace(service, name="standby"), variables)[0]

    service, key, other_key = replace(service, location=str(tmp_path / "vault")), tmp_path / "key", tmp_path / "other"
    create_key_file(key)
    create_key_file(other_key)
    shared_cluster.run("backup", "create", service.location, "--key-file", str(key))
    assert probe.probe(service, {KEY_VARIABLE: str(key)}) == []
    for variables, message in (({}, "no key was given"), ({KEY_VARIABLE: str(other_key)}, "another key")):
        with pytest.raises(InvalidArgument, match=message):
            probe.probe(service, variables)
    service, warnings = probe.with_ids(service, probe.probe(service, {KEY_VARIABLE: str(key), probe.SETUP: "write"}))
    assert service.cluster_id and service.location_id and not warnings
    for field, message in (("cluster_id", "was set up for cluster"), ("location_id", "is not the location")):
        with pytest.raises(InvalidArgument, match=message):
            probe.probe(replace(service, **{field: "other"}), {KEY_VARIABLE: str(key)})
    with pytest.raises(InvalidArgument, match="no cluster in"):
        probe.probe(replace(service, data_dir=str(tmp_path)), {KEY_VARIABLE: str(key)})
