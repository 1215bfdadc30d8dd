"""Nothing that `shardkv lock` started runs once the lock is free."""

import os
import signal
import subprocess
from contextlib import suppress

import psutil
import pytest

from shardkv.base.system import birth_of
from shardkv.cli.data.lock_guard import EXIT_GUARD_FAILED
from shardkv.cli.main import main
from tests.worlds.cluster import shardkv
from tests.worlds.terminal import terminal

STUBBORN_DAEMON = """(setsid sh -c 'trap "" TERM HUP INT; echo $$; exec sleep 100' &); sleep 100"""
ENDS = {
    "terminated": lambda holder: holder.terminate(),
    "hung up": lambda holder: holder.send_signal(signal.SIGHUP),
    "interrupted": lambda holder: os.killpg(holder.pid, signal.SIGINT),
    "killed": lambda holder: holder.kill(),
    "killed with its group": lambda holder: os.killpg(holder.pid, signal.SIGKILL),
    "paused": lambda holder: holder.send_signal(signal.SIGSTOP),
    "guard killed": lambda holder: psutil.Process(holder.pid).children()[0].kill(),
}


@pytest.fixture(scope="module")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace(shards=1)


@pytest.fixture
def lock(shared_cluster, keyspace):
    return ["--router", shared_cluster.address, "--keyspace", keyspace, "lock"]


@pytest.mark.long
@pytest.mark.parametrize("end", ENDS)
def test_a_daemon_ends_before_the_lock_is_free(shared_cluster, keyspace, lock, end):
    command = ["env", "--default-signal=HUP", *shardkv(*lock, "--ttl", "4", end, "sh", "-c", STUBBORN_DAEMON)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as holder:
        daemon = psutil.Process(int(holder.stdout.readline()))
        try:
            ENDS[end](holder)
            with shared_cluster.client(keyspace=keyspace) as db, db.lock(end, ttl=60, wait=30):
                assert birth_of(daemon.pid) is None
            holder.send_signal(signal.SIGCONT)
            assert holder.wait(30) != 0
        finally:
            holder.kill()
            with suppress(psutil.Error):
                daemon.kill()


def test_what_a_command_leaves_behind_is_stopped(lock, capfd):
    assert main([*lock, "job", "--", "sh", "-c", "setsid sleep 100 & echo $!; exit 7"]) == 7
    assert birth_of(int(capfd.readouterr().out)) is None


@pytest.mark.long
def test_without_inherited_orphans_the_processes_seen_are_stopped(lock, capfd, monkeypatch):
    monkeypatch.setattr("shardkv.base.system.HAS_PROC", False)
    assert main([*lock, "job", "sh", "-c", "sleep 100 & echo $!; sleep 1"]) == 0
    assert birth_of(int(capfd.readouterr().out)) is None


@pytest.mark.parametrize(("command", "code"), [("/no/such/command", 127), (os.devnull, 126), ("--", 2)])
def test_a_command_that_cannot_run_has_its_own_exit_code(lock, command, code):
    assert main([*lock, "job", command]) == code


@pytest.mark.long
def test_the_command_keeps_its_terminal_and_outlasts_the_ttl(lock, tmp_path):
    command = shardkv(
        *lock, "--ttl", "2", "job", "sh", "-c", "sleep 3; read name </dev/tty; echo hello $name; sleep 100"
    )
    with terminal(home=tmp_path, program=["setsid", "--ctty", *command]) as screen:
        screen.type("you\n")
        screen.wait_for("hello you")
        screen.type("\x03")
        assert screen.process.wait(30) == 130


@pytest.mark.parametrize("code", [7, EXIT_GUARD_FAILED])
def test_a_daemon_can_be_kept(lock, capfd, code):
    assert main([*lock, "--keep-daemons", "job", "sh", "-c", f"setsid sleep 100 & echo $!; exit {code}"]) == code
    daemon = psutil.Process(int(capfd.readouterr().out))
    try:
        assert birth_of(daemon.pid) is not None
        assert main([*lock, "--wait", "0", "job", "true"]) == 0
    finally:
        daemon.kill()
        daemon.wait()


@pytest.mark.long
def test_a_paused_process_of_the_calling_script_outlives_the_command(lock):
    """The script leads its session, as under cron or systemd."""
    script = 'sleep 100 & kill -STOP $!; "$@"; echo $?; kill -KILL $!; wait $!; echo $?'
    # The command ends once the guard has left its process group.
    job = 'until [ "$(cut -d " " -f 5 /proc/$PPID/stat)" = $PPID ]; do sleep 0.05; done; exit 7'
    command = ["env", "--default-signal=HUP", "sh", "-c", script, "sh", *shardkv(*lock, "job", "sh", "-c", job)]
    assert subprocess.check_output(command, start_new_session=True, text=True) == f"7\n{128 + signal.SIGKILL}\n"
