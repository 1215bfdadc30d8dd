"""A wrong clock and a new secret beside the processes and clients of 0.7.0, with TLS and users."""

import signal
from contextlib import closing

import pytest

from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import EIGHTH, release
from tests.worlds.replicated import CLOCK_AHEAD
from tests.worlds.secure import SecureCluster
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_OWNER = """
import sys
from shardkv import Admin
with Admin(sys.argv[1], ca_file=sys.argv[2], secret_file=sys.argv[3], timeout=60) as admin:
    print(*admin.status().certificates)
"""


class SecureMixedCluster(MixedCluster, SecureCluster):
    commit, upgraded = EIGHTH, frozenset({"node-3", "router-1"})


@pytest.fixture
def world(tmp_path):
    with closing(SecureMixedCluster(tmp_path, nodes=3, config="[cluster]\nreplicas = 3\n")) as world:
        world.start()
        yield world


def test_old_processes_show_a_node_that_its_clock_is_ahead(world, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(CLOCK_AHEAD)
    (tmp_path / "ahead").touch()
    with world.admin() as admin, world.client(timeout=60) as db:
        admin.wait_ready(timeout=60)
        db.put("session", "open", ttl=1800)
        world.signal("meta", signal.SIGSTOP)
        world.kill("node-3")
        world.restart("node-3", PYTHONPATH=str(tmp_path))
        until(lambda: "clock_ahead" in (tmp_path / "node-3.out").read_text(), timeout_s=60)
        world.signal("meta", signal.SIGCONT)
        db.put_many({f"key-{number}": "1" for number in range(40)})
        (tmp_path / "ahead").unlink()
        admin.wait_ready(timeout=60)
        assert db.get("session") == b"open"


def test_a_secret_that_is_replaced_before_a_restart_stops_nothing(world, tmp_path):
    """The old processes stand for machines whose file has not been replaced yet."""
    copy = tmp_path / "copy"
    copy.touch(0o600)
    copy.write_text(world.pki.secret.read_text())

    def seen_by_old_owner():
        return release(EIGHTH).run(OLD_OWNER, world.addresses[0], str(world.ca_file), str(copy)).split()

    assert {*world.nodes} <= {*seen_by_old_owner()}
    world.upgrade("meta")
    with world.admin() as admin, world.client(timeout=60) as db:
        world.pki.secret.write_text("ab" * 32)
        until(lambda: "was replaced" in " ".join(admin.status().advice))
        for link in world.links:
            link.cut()
        admin.wait_ready(timeout=60)
        db.put_many({f"key-{number}": "1" for number in range(40)})
        assert {*world.nodes} <= {*seen_by_old_owner()}
