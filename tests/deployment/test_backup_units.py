"""The scripts of the units for backups, with a stand-in for `shardkv`. test_systemd.py runs them under systemd."""

from pathlib import Path

import pytest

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
    assert "--quick" in verify
    assert prune[-3:] == ["--keep", "3", "my backups"]


@pytest.mark.parametrize("name", ["shardkv-backup.service", "shardkv-follow.service"])
def test_the_key_is_passed_as_an_option_which_an_old_release_refuses(tmp_path, name):
    _, calls = backup_calls(name, tmp_path, SHARDKV_BACKUP_KEY_FILE="my key")
    assert {(*call[-3:],) for call in calls} == {("--key-file", "my key", "my backups")}
