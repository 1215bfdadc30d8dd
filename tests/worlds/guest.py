"""Runs a module of the tests on a real kernel that has only control groups of version 2, in QEMU.

`tests/servers.sh --long` fetches Debian's kernel. The guest has no network card, sees this machine's programs and the
checkout read-only, and has a disk of its own at /tmp. It runs about ten times slower than its host.
"""

import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]
PACKAGES = Path(sys.prefix, "servers", "guest")
MODULES = "virtio*", "9p*", "netfs", "fscache", "ext4", "jbd2", "mbcache", "crc16", "crc32c_generic"
MODULES += "inet_diag", "tcp_diag"  # without them, no connection has a known account
INIT = """#!/busybox sh
/busybox mount -t proc none /proc; /busybox mount -t sysfs none /sys; /busybox mount -t devtmpfs none /dev
for pass in 1 2 3 4; do for module in /modules/*; do /busybox insmod $module 2>/dev/null; done; done  # some need others
/busybox mount -t ext4 /dev/vda /tmp
{mounts}
/busybox mount -t cgroup2 none /sys/fs/cgroup; echo +memory >/sys/fs/cgroup/cgroup.subtree_control
/busybox ip link set lo up; /busybox hostname guest
cd {checkout}; PATH={prefix}/bin:/usr/bin:/usr/sbin HOME=/tmp {python} -m {module}
/busybox poweroff -f
"""
MOUNT = "/busybox mkdir -p {1}; /busybox mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 share{0} {1}"


def run_in_guest(module: str, directory: Path) -> str:
    """Return what the module has printed."""
    kernels = sorted(PACKAGES.glob("boot/vmlinuz*"))
    if not (kernels and shutil.which("qemu-system-x86_64") and platform.machine() == "x86_64"):
        pytest.skip("QEMU or the kernel for its guest is missing")
    shares = sorted({"/usr", sys.base_prefix, sys.prefix, str(CHECKOUT)})
    _write_initial_disk(directory / "root", shares, module)
    with (directory / "disk").open("wb") as disk:
        disk.truncate(4 << 30)
    subprocess.run(["mkfs.ext4", "-q", directory / "disk"], check=True)
    command = ["qemu-system-x86_64", "-cpu", "max", "-m", "2000", "-nographic", "-no-reboot", "-nic", "none"]
    command += ["-kernel", str(kernels[-1]), "-initrd", "root.cpio"]
    command += ["-append", "console=ttyS0 quiet mitigations=off panic=-1"]
    command += ["-drive", "file=disk,format=raw,if=virtio,cache=unsafe"]
    for number, path in enumerate(shares):
        options = "security_model=none,readonly=on,multidevs=remap"
        command += ["-virtfs", f"local,mount_tag=share{number},path={path},{options}"]
    with (directory / "console").open("wb") as console:
        subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=console, check=True)
    return (directory / "console").read_text(errors="replace")


def _write_initial_disk(root: Path, shares: list[str], module: str) -> None:
    for name in ("modules", "proc", "sys", "dev", "etc", "tmp"):
        (root / name).mkdir(parents=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name in MODULES:
        for path in PACKAGES.rglob(f"{name}.ko*"):
            shutil.copy(path, root / "modules")
    shutil.copy(next(path for path in PACKAGES.glob("**/bin/busybox") if path.is_file()), root)
    (root / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/sh\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost guest\n")
    mounts = "\n".join(MOUNT.format(number, path) for number, path in enumerate(shares))
    paths = {"checkout": CHECKOUT, "prefix": sys.prefix, "python": sys.executable}
    (root / "init").write_text(INIT.format(mounts=mounts, module=module, **paths))
    (root / "init").chmod(0o755)
    subprocess.run("find . | ./busybox cpio -o -H newc >../root.cpio", shell=True, cwd=root, check=True)
