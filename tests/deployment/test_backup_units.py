"""The scripts of the units for backups, with a stand-in for `shardkv`. test_systemd.py runs them under systemd."""

import re
import subprocess
from pathlib import Path

import pytest

from shardkv.backup.location.identity import read_location_id
from shardkv.backup.location.repository import open_objects
from tests.worlds.unit_scripts import run_unit

UNITS = Path(__file__).parents[2] / "configs" / "systemd"


def backup_calls(name, directory, **variables):
    """Return the exit code, and the arguments of each `shardkv backup`."""
    code, calls = run_unit(UNITS / name, directory, **variables)
    return code, [call[1:] for call in calls if call[0] == "backup"]


@pytest.mark.parametrize(
    ("fails", "code", "steps"),
    [
        ("", 0, "create verify prune"),
        ("wait", 0, "create verify prune"),
        ("create", 1, "create"),
        ("verify", 1, "create verify prune"),
        ("prune", 1, "create verify prune"),
    ],
)
def test_the_nightly_backup_fails_if_any_step_does(tmp_path, fails, code, steps):
    found, calls = backup_calls("shardkv-backup.service", tmp_path, FAILS=fails)
    assert (found, [call[0] for call in calls]) == (code, steps.split())
    assert not any("--key-file" in call for call in calls)


def test_the_nightly_backup_has_its_settings(tmp_path):
    _, (_, verify, prune) = backup_calls("shardkv-backup.service", tmp_path, KEEP="3", VERIFY_OPTIONS="--quick")
    assert {"--quick", "--repair"} <= {*verify}
    assert prune[-3:] == ["--keep", "3", "my backups"]


@pytest.mark.parametrize("name", ["shardkv-backup.service", "shardkv-follow.service"])
def test_the_key_is_passed_as_an_option_which_an_old_release_refuses(tmp_path, name):
    _, calls = backup_calls(name, tmp_path, SHARDKV_BACKUP_KEY_FILE="my key")
    assert {(*call[-3:],) for call in calls} == {("--key-file", "my key", "my backups")}


@pytest.mark.parametrize("ids", [{}, {"CLUSTER_ID": "a1", "LOCATION_ID": "b2"}])
@pytest.mark.parametrize("name", ["backup", "follow", "standby"])
def test_a_unit_passes_the_ids_that_are_set(tmp_path, name, ids):
    _, calls = run_unit(UNITS / f"shardkv-{name}.service", tmp_path, **ids)
    [call] = [" ".join(call) for call in calls if call[1] in ("create", "follow", "run")]
    assert "--cluster-id a1 --location-id b2" in call if ids else "-id" not in call


def test_follow_can_rotate_its_ends(tmp_path):
    assert "--rotate-ends" in backup_calls("shardkv-follow.service", tmp_path, ROTATE_ENDS="1")[1][0]


def test_the_manual_gives_a_directory_a_valid_id(tmp_path):
    manual = (UNITS.parents[1] / "docs" / "manual-setup.md").read_text()
    script = re.search(r"## Backups and a standby.*?```sh\n(.*?)```", manual, re.S)[1]
    script = script.replace("/mnt/backups", str(tmp_path)).replace("/etc/shardkv", str(tmp_path))
    subprocess.run(["sh", "-ec", script], check=True)
    assert (tmp_path / "follow.env").read_text() == f"LOCATION_ID={read_location_id(open_objects(tmp_path))}\n"
