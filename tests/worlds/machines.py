"""Machines that boot a real systemd, with systemd-nspawn, on the hosts of a `Network`.

Each has its own /etc, /var and /root in a temporary directory. It sees /usr, Python and this project read-only, and
starts only the journal and the units that a test enables.

Invariant: outside that directory, only a cgroup for each machine is created, and `close` removes it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from tests.worlds.network import Network, network
from tests.worlds.waiting import until

PROJECT = Path(__file__).parents[2]
FILES = {
    "etc/os-release": "ID=test\n",
    "etc/passwd": "root:x:0:0::/root:/bin/sh\n",
    "etc/group": "root:x:0:\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
    "etc/systemd/system/sysinit.target": "[Unit]\nWants=systemd-journald.service\n",
}


class Machines:
    """Use `machines_world`."""

    def __init__(self, directory: Path, net: Network) -> None:
        self.directory, self.net = directory, net
        self.more_shared: list[Path] = []
        """Further folders that machines see read-only, if they boot later."""
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def path(self, host: str, path: str = "") -> Path:
        return self.directory / host / path.lstrip("/")

    def boot(self, host: str) -> None:
        """Start a machine, on a new disk if it has none."""
        if not self.path(host).exists():
            self._install(host)
        for cgroup in _cgroups(host):
            cgroup.mkdir()
        enter = "".join(f"echo $$ >{cgroup}/cgroup.procs && " for cgroup in _cgroups(host))
        etcd = Path(shutil.which("etcd")).parent
        shared = {"/usr", "/etc/alternatives", "/etc/hosts", sys.prefix, sys.base_prefix, str(PROJECT), str(etcd)}
        shared |= {*map(str, self.more_shared)}
        command = ["sh", "-c", f'{enter}mount -t tmpfs tmpfs /run && exec "$@"', "sh", "systemd-nspawn"]
        command += ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--timezone=off"]
        command += [f"--directory={self.path(host)}", *(f"--bind-ro={path}" for path in sorted(shared))]
        command += [f"--tmpfs={path}" for path in Path("/usr/lib/systemd/system").glob("*.target.wants")]
        with (self.directory / f"{host}.out").open("ab") as output:
            self._running[host] = subprocess.Popen(
                self.net.command(host, *command, "--boot", "systemd.unit=multi-user.target"),
                env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": str(int(_is_unified()))},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        until(lambda: self._has_booted(host), timeout_s=90, what=f"the boot of {host}")

    def _install(self, host: str) -> None:
        for name in ("usr", "root", "var/lib", "var/log/journal", "etc/systemd/system"):
            self.path(host, name).mkdir(parents=True)
        for name in ("bin", "sbin", "lib", "lib64"):
            self.path(host, name).symlink_to(f"usr/{name}")
        for name, text in (FILES | {"etc/machine-id": f"{uuid.uuid4().hex}\n"}).items():
            self.path(host, name).write_text(text)

    def _has_booted(self, host: str) -> bool:
        assert self._running[host].poll() is None, (self.directory / f"{host}.out").read_text()
        return self._init(host) is not None and not self.run(host, "systemctl is-active basic.target", None).returncode

    def _init(self, host: str) -> psutil.Process | None:
        with contextlib.suppress(psutil.NoSuchProcess):
            children = psutil.Process(self._running[host].pid).children()
            return next((child for child in children if child.name() == "systemd"), None)
        return None

    def run(self, host: str, script: str, code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Run a shell command as root, and check its exit code. Its `stdout` includes standard error."""
        programs = f"{Path(sys.executable).parent}:{Path(shutil.which('etcd')).parent}:/usr/bin:/usr/sbin"
        done = subprocess.run(
            ["nsenter", "--all", f"--target={self._init(host).pid}", "sh", "-c", f"cd /root && {script}"],
            env={"PATH": programs},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
            check=False,
        )
        assert code in (None, done.returncode), f"{script} on {host}: exit code {done.returncode}\n{done.stdout}"
        return done

    def power_off(self, host: str) -> None:
        (self._init(host) or self._running[host]).kill()
        self._running.pop(host).wait(60)
        for cgroup in _cgroups(host):
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)

    def shut_down(self, host: str) -> str:
        """Stop a machine in good order, and return its journal."""
        self.run(host, "journalctl --flush && systemctl start --no-block poweroff.target", None)
        self._running[host].wait(120)
        self.power_off(host)
        command = ["journalctl", "--output=cat", f"--directory={self.path(host, 'var/log/journal')}"]
        return subprocess.check_output(command, text=True)

    def lose(self, host: str) -> None:
        """Destroy a machine with its disk."""
        self.power_off(host)
        shutil.rmtree(self.path(host))

    def logs(self) -> str:
        script = (
            "for role in etcd meta node router old web; do journalctl -u shardkv-$role* -n 8 -o cat | cut -c-300; done"
        )
        booted = [host for host in self._running if self._init(host)]
        return "\n".join(f"--- {host}\n{self.run(host, script, None).stdout}" for host in booted)

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            for host in self._running:
                stack.callback(self.power_off, host)


def _is_unified() -> bool:
    return os.path.exists("/sys/fs/cgroup/cgroup.controllers")


def _cgroups(host: str) -> list[Path]:
    """The cgroups of a machine, below those of this process, in the hierarchies that systemd tracks processes in.

    One in `cpu` gives the whole machine one share of the cores. In the root group, the kernel would give a share to
    each session, and so to each service, but only one to all the other tests together.
    """
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {"": ""} if _is_unified() else {"": "unified", "name=systemd": "systemd", "cpu": "cpu"}
    parents = [Path("/sys/fs/cgroup", mount, own[kind].lstrip("/")) for kind, mount in mounts.items() if kind in own]
    return [parent / f"shardkv-{os.getpid()}-{host}" for parent in parents if parent.is_dir()]


@contextlib.contextmanager
def machines_world(directory: Path, hosts: Sequence[str]) -> Iterator[Machines]:
    """Machines that are still off. The test runs on a further host, `desk`."""
    if not (shutil.which("systemd-nspawn") and shutil.which("etcd")):
        pytest.skip("needs systemd-nspawn and etcd; on Debian: apt install systemd-container etcd-server")
    if not all(os.access(cgroup.parent, os.W_OK) for cgroup in _cgroups("")):
        pytest.skip("systemd needs cgroups, and they cannot be created here")
    with network(directory, [*hosts, "desk"], subnet=88) as net, contextlib.closing(Machines(directory, net)) as world:
        try:
            with net.inside("desk"):
                yield world
        except BaseException as error:
            error.add_note(world.logs())
            raise
