"""The user `dev` on box-1, who runs a cluster of `cluster up` and its programs."""

import shlex
import shutil
from contextlib import contextmanager
from pathlib import Path

from tests.deployment.founding import up
from tests.worlds.waiting import until

HERE = Path(__file__).parent
HOME = "/home/dev"
DATA = f"{HOME}/shardkv-data"


def boot(world):
    world.boot("box-1")
    world.run("box-1", f"useradd -U dev && useradd -U guest && install -d -m 777 -o dev {HOME}")


def run(world, script, code=0, user="dev"):
    become = f"setpriv --reuid {user} --regid {user} --clear-groups"
    return world.run("box-1", f"cd {HOME} && {become} sh -c {shlex.quote(script)}", code).stdout


def start(world, name, script, user="dev"):
    """Run a script in the background. Returns a function for its output, which ends with `exit CODE`."""
    run(world, f"touch {name}.out; ({script}; echo exit $?) >{name}.out 2>&1 &", user=user)
    return world.path("box-1", f"{HOME}/{name}.out").read_text


@contextmanager
def program(world, name, address="", user="dev", python="python"):
    """Run program.py, and check that it passes."""
    output = start(world, name, f"{python} {HERE}/program.py {name} {shlex.quote(address) if address else ''}", user)
    with passing(world.path("box-1", HOME), name, output):
        yield


@contextmanager
def passing(directory, name, output):
    until(lambda: (directory / f"{name}.started").exists() or "exit" in output(), timeout_s=120, what=name)
    assert "exit" not in output(), output()
    try:
        yield
    finally:
        (directory / f"{name}.stop").touch()
    until(lambda: "exit" in output(), timeout_s=120, what=f"the end of {name}")
    print(output())
    assert output().endswith("exit 0\n")


def join_others(world, addresses, *, is_booted=False):
    shutil.copy(world.path("box-1", "/root/cluster.join"), world.directory)
    for host, address in zip(("box-2", "box-3"), addresses, strict=True):
        if not is_booted:
            world.boot(host)
        shutil.copy(world.directory / "cluster.join", world.path(host, "/root"))
        assert "finish the adoption" in up(world, host, f"{address} --join cluster.join")
