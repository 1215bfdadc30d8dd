"""`shardkv host up` on machines with a real systemd and etcd, as docs/several-machines.md describes it."""

import json
import re
import shutil

import pytest

from tests.deployment import rare_days
from tests.deployment.founding import found, owner, provide, up
from tests.deployment.load import checked_load
from tests.worlds.machines import PROJECT, machines_world
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

GUIDE = (PROJECT / "docs" / "several-machines.md").read_text()
PIDS = "systemctl show -p MainPID shardkv-etcd shardkv-meta shardkv-node shardkv-router"
CHANGE = ". /etc/shardkv/admin.env && shardkv cluster settings jobs_kept=50"


def test_no_write_is_lost_while_machines_are_replaced_and_added(tmp_path):
    with machines_world(tmp_path, [f"box-{number}" for number in range(1, 6)]) as world:
        a, b, c, d, e, _ = world.net.addresses.values()
        with found(world, a, b, c) as db, checked_load(db) as progress:
            before = world.run("box-1", PIDS).stdout
            assert "was already set up" in up(world, "box-1", f"{a} --peers {a},{b},{c}")
            assert world.run("box-1", PIDS).stdout == before

            assert "All checks have passed" in world.run("box-1", "shardkv host check").stdout
            world.run("box-1", "echo 'requried = true' >>/etc/shardkv/shardkv.toml")
            for command in ("check", "restart", "upgrade click"):
                assert "requried" in world.run("box-1", f"PIP_NO_INDEX=1 shardkv host {command}", code=2).stdout
            assert world.run("box-1", PIDS).stdout == before
            world.run("box-1", "sed -i /requried/d /etc/shardkv/shardkv.toml && systemctl stop shardkv-node")
            world.run("box-1", "shardkv host restart")

            provide(world, "box-5")
            assert "still answers" in up(world, "box-5", f"{e} --join cluster.join --replace {b}", code=2)
            world.net.cut("box-2")
            world.lose("box-2")
            progress()
            assert "is ready" in up(world, "box-5", f"{e} --join cluster.join --replace {b}")
            assert "was already set up" in up(world, "box-5", f"{e} --join cluster.join --replace {b}")
            up(world, "box-3", c)
            assert e in world.path("box-3", "/etc/systemd/system/shardkv-node.service").read_text()

            provide(world, "box-4")  # with the join file from before the replacement
            assert "with node-4" in up(world, "box-4", f"{d} --join cluster.join")
            assert "node-4" in owner(world, "box-4", "shard list")

            world.power_off("box-1")  # etcd's majority now needs the replacement
            progress()
            world.boot("box-1")
            owner(world, "box-4", "cluster wait --timeout 120")

            owner(world, "box-3", "cluster settings replace_after_ms=10000")
            world.lose("box-4")
            until(lambda: "node-4" not in owner(world, "box-3", "shard list"), timeout_s=120, what="the repair")
            provide(world, "box-4")
            assert "with node-4" in up(world, "box-4", f"{d} --join cluster.join --replace")
            assert "node-4" in owner(world, "box-4", "shard list")


def test_a_machine_is_replaced_after_a_change_of_the_ca(tmp_path):
    with machines_world(tmp_path, rare_days.BOXES) as world:
        a, b, c, _ = world.net.addresses.values()
        with found(world, a, b, c) as db:
            db.put("key", "kept")
        rare_days.change_the_ca(world, [a, b, c])
        assert "kept" in owner(world, "box-3", "get key")


def test_machines_keep_their_data_under_new_addresses(tmp_path):
    with machines_world(tmp_path, ["box-1", "box-2", "box-3", "box-4"]) as world:
        a, b, c, d, _ = world.net.addresses.values()
        with found(world, a, b, c) as db, checked_load(db) as progress:
            provide(world, "box-4")
            up(world, "box-4", f"{d} --join cluster.join")
            owner(world, "box-1", "keyspace create single --replicas 1 --shards 3")
            owner(world, "box-1", "--keyspace single put key kept")

            new_b = world.net.renumber("box-2")
            assert f"--replace {b}`" in up(world, "box-2", b, code=2)
            advised = re.search("`shardkv host up (.*)`", up(world, "box-2", new_b, code=2))[1]
            assert "is ready" in up(world, "box-2", advised)
            assert "was already set up" in up(world, "box-2", advised)
            progress()

            new_a = world.net.renumber("box-1", keep_old=True)  # with the join file from before the first change
            assert "is ready" in up(world, "box-1", f"{new_a} --join cluster.join --replace {a}")
            progress()
        assert "kept" in owner(world, "box-1", "--keyspace single get key")
        world.power_off("box-3")  # etcd's majority now consists of the moved members
        until(lambda: not world.run("box-1", f"{CHANGE} --router {new_a}:7400", None).returncode, timeout_s=90)

        # None of the peers in the units of box-4 answers any more, and no command has run there.
        for command in ("true", "systemctl restart shardkv-node shardkv-router"):
            world.run("box-4", command)
            until(lambda: not world.run("box-4", CHANGE, None).returncode, timeout_s=90)
        world.run("box-4", f"shardkv host up {d} --timeout 0")
        assert new_b in world.path("box-4", "/etc/systemd/system/shardkv-node.service").read_text()


@pytest.mark.timeout(1800)
def test_ipv6_host_names_wiped_founders_and_a_lost_etcd(tmp_path):
    with machines_world(tmp_path, ["box-1", "box-2", "box-3"]) as world:
        a, _, c, _ = map(world.net.give_ipv6, world.net.addresses)
        with found(world, a, "box-2", c) as db, checked_load(db):
            owner(world, "box-1", "keyspace create single --replicas 1 --shards 3")
            assert "1 shard of single" in world.run("box-1", "shardkv host uninstall", code=2).stdout
            owner(world, "box-1", "keyspace drop single --yes")
            assert "--replace" in world.run("box-1", "shardkv host uninstall").stdout
            assert "majority" in world.run("box-3", "shardkv host uninstall", code=2).stdout
            assert "--replace" in up(world, "box-1", f"[{a}] --join cluster.join", code=2)
            assert "is ready" in up(world, "box-1", f"[{a}] --join cluster.join --replace")

            world.run("box-2", "systemctl stop 'shardkv-*' && rm -r /var/lib/shardkv/*")
            world.run("box-2", "systemctl start shardkv-etcd", code=1)
            assert "is ready" in up(world, "box-2", "box-2 --replace")
            rare_days.lose_most_members_of_etcd(world, [a, "box-2", c])
            rare_days.start_with_a_clock_that_is_ahead(world)
            rare_days.change_the_secret(world, [a, "box-2", c])
            rare_days.let_etcds_certificates_expire(world, [a, "box-2", c])
            rare_days.lose_a_member_and_a_machine(world, [a, "box-2", c])


def test_all_that_is_missing_is_listed_and_a_machine_can_start_over(tmp_path):
    with machines_world(tmp_path, ["box-1", "box-2", "box-3"]) as world:
        world.boot("box-1")
        without_etcd = 'program=$(command -v shardkv); PATH=/none "$program" host up box-2 --peers box-2,box-3,typo'
        printed = world.run("box-1", without_etcd, code=2).stdout
        for problem in ("etcd is missing", "typo cannot be resolved", "box-2 is not an address of this machine"):
            assert problem in printed
        assert not world.path("box-1", "/etc/shardkv").exists()

        up(world, "box-1", "box-1 --peers box-1,box-2,box-3")
        join_file = world.path("box-1", "/root/cluster.join")
        assert join_file.stat().st_mode & 0o777 == 0o600
        join = json.loads(join_file.read_text())
        for file in world.path("box-1", "/etc/shardkv").iterdir():
            text = file.read_text()
            assert join["ca"]["key"] not in text and join["etcd_ca"]["key"] not in text
            assert not (("PRIVATE" in text or join["secret"] in text) and file.stat().st_mode & 0o007)

        request = (
            "import ssl, urllib.request; c = ssl.create_default_context(cafile='etcd-ca.pem'); {}; "
            "urllib.request.urlopen('https://box-1:7380/members', context=c)"
        )
        for prefix, code in (("etcd-", 0), ("", 1)):
            login = f"c.load_cert_chain('{prefix}cert.pem', '{prefix}key.pem')"
            world.run("box-1", f'cd /etc/shardkv && python -c "{request.format(login)}"', code)

        assert "was set up as box-1" in up(world, "box-1", world.net.addresses["box-1"], code=2)
        assert "box-2 answers on none" in world.run("box-1", "shardkv host check", code=1).stdout
        world.run("box-1", "chmod 600 /etc/shardkv/key.pem && chown root /var/lib/shardkv/node-1/store/LOCK")
        refusal = world.run("box-1", "shardkv host restart --force", code=2).stdout
        assert refusal.count("(check: paths)") == 2
        world.run("box-1", " && ".join(re.findall("`(ch.*?)`", refusal)))
        world.run("box-1", "shardkv host check", code=1)

        world.run("box-1", commands_after(GUIDE, "### Uninstall a machine"))
        assert not [*world.path("box-1", "/etc").rglob("shardkv*"), *world.path("box-1", "/var/lib").glob("shardkv")]
        assert "useradd" not in up(world, "box-1", "box-1 --peers box-1,box-2,box-3 --join other.join --dry-run")
        prepare_the_single_machine_to_grow(world)


def commands_after(guide, words):
    commands = guide.partition(words)[2].partition("```sh\n")[2].partition("```")[0]
    assert commands, f"The guide has no commands after {words!r}."
    commands = commands.replace("/opt/shardkv/share/shardkv", f"{PROJECT}/configs/systemd")
    return f"set -e\n{commands}".replace("/usr/local/src/shardkv", str(PROJECT))


def prepare_the_single_machine_to_grow(world):
    """Follow docs/manual-setup.md, from the separate units."""
    guide = (PROJECT / "docs" / "manual-setup.md").read_text()
    for name in ("meta", "node@", "router@"):
        shutil.copy(PROJECT / f"configs/systemd/shardkv-{name}.service", world.path("box-1", "/etc/systemd/system"))
    world.run("box-1", 'mkdir -p /opt/shardkv/bin && ln -s "$(command -v shardkv)" /opt/shardkv/bin')
    world.run("box-1", "rm cluster.join && install -d -o shardkv /var/lib/shardkv")
    nodes = " ".join(f"shardkv-node@node-{number}" for number in (1, 2, 3))
    world.run("box-1", f"systemctl enable --now shardkv-meta {nodes} shardkv-router@router-1")
    world.run("box-1", "shardkv cluster wait --timeout 200 && shardkv put key kept")
    adopt = "box-1 --peers box-1,box-2,box-3 --adopt /var/lib/shardkv"
    assert "From separate units" in up(world, "box-1", adopt, code=2)
    world.run("box-1", commands_after(guide, "### From separate units"))
    world.run("box-1", commands_after(guide, "Then hand it to systemd"))
    world.power_off("box-1")
    world.boot("box-1")
    world.run("box-1", "shardkv cluster wait --timeout 200")
    assert "disable shardkv-cluster.service" in up(world, "box-1", f"{adopt}/shardkv-data --dry-run")
    world.run("box-1", f"cd /var/lib/shardkv && SUDO_UID=$(id -u shardkv) shardkv host up {adopt}/shardkv-data")
    assert world.run("box-1", "stat -c %U /var/lib/shardkv/cluster.join").stdout == "shardkv\n"
    assert "Kept /var/lib/shardkv/shardkv-data" in world.run("box-1", "shardkv host uninstall").stdout
    assert "kept" in world.run("box-1", "shardkv get key").stdout
