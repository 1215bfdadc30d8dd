"""`host up --adopt` for clusters that differ from the defaults, with kills and a power cut. See also test_story.py."""

import socket
import tomllib

import pytest

from shardkv import Client
from shardkv.errors import AuthError
from shardkv.host.join_file import read_join_file
from shardkv.host.layout import PEERS_FILE
from shardkv.transport.security.certificates import create_authority, issue
from tests.deployment import developer
from tests.deployment.developer import DATA, HOME
from tests.deployment.founding import admin_of, owner, up
from tests.worlds import releases
from tests.worlds.machines import PROJECT, machines_world
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

BOXES = ["box-1", "box-2", "box-3"]
AS_ROUTER = "setpriv --reuid dev --regid dev --groups shardkv"
PAGE = """python -c "import urllib.request; urllib.request.urlopen('http://127.0.0.1:7480/metrics')" """
OLDER_ETCD = """from shardkv.cli.main import main
from shardkv.host import checks
checks.ETCD_VERSION_MIN, checks.etcd_version = (), lambda: (3, 3)
raise SystemExit(main())"""


def kills(world, arguments):
    """Run the command until it succeeds. Yields the step before which each other run was killed."""
    command = f"python {developer.HERE}/killed_host_up.py host up {arguments}"
    while (done := world.run("box-1", command, None)).returncode:
        assert done.returncode in (137, -9), done.stdout
        step = world.path("box-1", "/root/kills").read_text().splitlines()[-1]
        print("killed before", step)
        yield step


def check_public_ports(world, address, ca_file):
    """Each port of shardkv that another machine reaches refuses a client without TLS, and one without a login."""
    ends = [line.split()[3].rpartition(":") for line in world.run("box-1", "ss -Hltn").stdout.splitlines()]
    for port in {port for ip, _, port in ends if ip != "127.0.0.1"} - {"7379", "7380"}:
        for ca in (None, ca_file):
            with pytest.raises(AuthError), Client(f"{address}:{port}", ca_file=ca, timeout=60) as stranger:
                stranger.get("key")


def test_a_secure_cluster_keeps_everything_although_each_step_is_killed(tmp_path):
    with machines_world(tmp_path, BOXES) as world:
        a, b, c, _ = world.net.addresses.values()
        developer.boot(world)
        options = "--secure --port 7700 --routers 2 --nodes 5 --partition range --shards 2 --memtable-bytes 8M"
        developer.run(world, f"printf '[router]\\npark_ms = 50_000' | shardkv cluster up --detach {options} --config -")
        token = developer.run(world, "shardkv user add app 2>/dev/null").strip()
        developer.run(
            world, "shardkv user grant app write && shardkv user grant anonymous read && shardkv put key kept"
        )
        developer.run(
            world, "shardkv keyspace create five --replicas 5 --shards 1 && shardkv cluster settings jobs_kept=77"
        )
        developer.run(world, f"install -m 644 {DATA}/tls/ca.pem .")
        ca_file = world.path("box-1", f"{HOME}/ca.pem")
        url = f"shardkvs://app:{token}@localhost:7700?ca_file=ca.pem"
        adopt = f"{a} --peers {b},{a},{c} --adopt {DATA} --nodes 2"
        with (
            developer.program(world, "app", url, "guest"),
            developer.program(world, "own", f"unix:{DATA}/run/router-2.sock"),
        ):
            assert len([*kills(world, adopt)]) > 10
            developer.join_others(world, [f"{b} --nodes 2", c])
            stages = set()
            for step in kills(world, adopt):
                stages.add(step.partition(":")[0])
                check_public_ports(world, a, ca_file)
                if step.endswith(("empty_retired", "verify")):
                    assert "Finish the adoption" in world.run("box-1", "shardkv host uninstall", code=2).stdout
            assert stages >= {"prepared", "processes", "metadata", "data"}
        anonymous = "SHARDKV_CA_FILE=ca.pem shardkv get key --router 127.0.0.1:7700"
        assert "kept" in developer.run(world, anonymous, user="guest")
        config = tomllib.loads(world.path("box-3", "/etc/shardkv/shardkv.toml").read_text())
        assert (config["router"], config["engine"]) == ({"park_ms": 50_000}, {"memtable_bytes_max": 8 << 20})

        assert f"On {a}" in world.run("box-2", "shardkv host close-old-access", code=2).stdout
        world.run("box-1", "shardkv host close-old-access")
        assert "connection refused" in developer.run(world, anonymous, None, "guest")
        assert not world.path("box-1", f"{DATA}/run/owner.json").exists()
        assert "was already set up" in up(world, "box-1", a)
        with admin_of(world, [a], 7700) as admin:
            status = admin.wait_safe(timeout=120)
            assert {each.name: each.replicas for each in status.keyspaces} == {"default": 3, "five": 5}
            assert (status.default_replicas, admin.settings().jobs_kept) == (3, 77)
            assert "close-old-access" not in str(status.notes)
        with Client(f"{c}:7700", user="app", password=token, ca_file=ca_file) as db:
            assert db.get("key") == b"kept"
        with pytest.raises(AuthError), Client(f"{c}:7700", ca_file=ca_file) as stranger:
            stranger.get("key")


def redis_get(address):
    with socket.create_connection((address, 7400), timeout=60) as connection:
        connection.sendall(b"GET key\r\n")
        return connection.recv(1000)


def start_under_systemd(world, options):
    unit = (PROJECT / "configs/systemd/shardkv-cluster.service").read_text().replace("User=shardkv", "User=dev")
    unit = unit.replace("/var/lib/shardkv", HOME).replace("up --existing", f"up --existing {options}")
    world.path("box-1", "/etc/systemd/system/shardkv-cluster.service").write_text(unit)
    world.run("box-1", 'mkdir -p /opt/shardkv/bin && ln -s "$(command -v shardkv)" /opt/shardkv/bin')
    world.run("box-1", "systemctl enable --now shardkv-cluster")
    wait_for_launcher(world)


def wait_for_launcher(world):
    until(lambda: "cluster is serving" in developer.run(world, "shardkv cluster status", None), timeout_s=200)


def give_up_at_the_last_moment(world):
    """The embedded store is closed, and etcd has all of it but the last piece."""
    world.run("box-1", f"ONLY_BEFORE=_check_copy python {developer.HERE}/killed_host_up.py host up box-1", None)
    assert "open the embedded metadata store again" in world.run("box-1", "shardkv host uninstall").stdout
    for box in BOXES:
        world.run(box, "shardkv host uninstall && rm cluster.join")
    wait_for_launcher(world)
    assert "kept" in developer.run(world, "shardkv get key")


def test_an_open_cluster_of_an_earlier_release_is_adopted_across_a_power_cut(tmp_path):
    earlier = [
        releases.release(commit).shardkv for commit in (releases.V0_6_0, releases.V0_2_0, releases.V0_1_0_WIRE_1)
    ]
    with machines_world(tmp_path, BOXES) as world:
        a, b, _, _ = world.net.addresses.values()
        developer.boot(world)
        adopt = f"box-1 --peers {','.join(BOXES)} --adopt {DATA}"
        developer.run(world, f"{earlier[0]} cluster up --detach --shards 4 --replicas 3 && {earlier[0]} put key kept")
        assert "too old" in up(world, "box-1", adopt, code=3)
        developer.run(world, "shardkv cluster down")
        assert "No cluster runs" in up(world, "box-1", adopt, code=2)

        home, authority = world.path("box-1", HOME), create_authority("company")

        def certify(*names):
            issued = issue(authority, ["kv", *names])
            for name, text in (("ca", authority.certificate), ("cert", issued.certificate), ("key", issued.key)):
                (home / f"{name}.pem").write_text(text)

        certify("box-1")
        tls_files = "".join(f'{name}_file = "{HOME}/{name}.pem"\n' for name in ("ca", "cert", "key"))
        (home / "c.toml").write_text(f'[tls]\nmode = "accept"\nname = "kv"\n{tls_files}')
        start_under_systemd(world, f"--bind {a} --insecure --web --config {HOME}/c.toml")
        assert "not valid for box-2, box-3" in up(world, "box-1", adopt, code=2)
        certify(*BOXES)
        up(world, "box-1", adopt)
        developer.join_others(world, BOXES[1:])
        with world.net.blocked("box-2", "box-1", 7479), world.net.blocked("box-1", "box-3", 7401):
            refusal = up(world, "box-1", adopt, code=2)
        assert "ports of box-1: 7479." in refusal and "ports of box-3: 7401." in refusal
        assert "which cannot join members" in world.run("box-2", f"python -c '{OLDER_ETCD}' host check", code=2).stdout
        give_up_at_the_last_moment(world)
        up(world, "box-1", adopt)
        developer.join_others(world, BOXES[1:], is_booted=True)
        next(step for step in kills(world, adopt) if "start shardkv-old-node-7478" in step)
        world.power_off("box-1")
        world.boot("box-1")
        assert "kept" in developer.run(world, "shardkv cluster wait --timeout 120 && shardkv get key")
        assert "The cluster is ready" in up(world, "box-1", "box-1")
        owner(world, "box-2", "cluster wait --safe")
        assert "disabled" in world.run("box-1", "systemctl is-enabled shardkv-cluster", None).stdout
        assert "  removed  " not in owner(world, "box-2", "cluster status")
        assert world.path("box-3", "/etc/shardkv/ca.pem").read_text() == authority.certificate
        assert b"kept" in redis_get(a) and b"TLS" in redis_get(b)
        assert "requires TLS" in developer.run(world, "shardkv get key --router 127.0.0.1:7400", None, "guest")
        developer.run(world, PAGE)

        assert HOME not in world.run("box-1", "systemctl show --property=RequiresMountsFor shardkv-router").stdout
        world.run("box-1", f"mv {DATA} {DATA}.unmounted && systemctl restart shardkv-router")
        owner(world, "box-2", "cluster wait")
        assert b"kept" in redis_get(a) and not world.path("box-1", DATA).exists()
        world.run("box-1", f"mv {DATA}.unmounted {DATA}")
        until(
            lambda: "kept" in developer.run(world, f"shardkv get key --router unix:{DATA}/run/router-1.sock", None),
            timeout_s=60,
        )

        # The adopted router can read the addresses that a node has learned, but not the node's data.
        learn = (
            f"from shardkv.servers.metadata.peers_file import write_peers; write_peers('{PEERS_FILE}', ['{b}:7401'])"
        )
        developer.run(world, f'python -c "{learn}"', user="shardkv")
        assert b in world.run("box-1", f"{AS_ROUTER} cat {PEERS_FILE}").stdout
        assert "denied" in world.run("box-1", f"{AS_ROUTER} ls /var/lib/shardkv/node-1-1", code=2).stdout

        certify(*BOXES, "box-4")
        world.run("box-1", f"cp {HOME}/cert.pem {HOME}/key.pem /etc/shardkv")
        up(world, "box-1", "box-1 --join cluster.join")
        join_file = world.path("box-1", "/root/cluster.join")
        assert read_join_file(join_file).certificates["cert.pem"] == (home / "cert.pem").read_text()
        assert join_file.stat().st_mode & 0o777 == 0o600

        assert b"kept" in redis_get(a)
        user = f"redis from {world.net.addresses['desk']}"
        assert user in owner(world, "box-2", "cluster status")
        assert user in world.run("box-1", "shardkv host close-old-access --dry-run").stdout
        assert b"kept" in redis_get(a)
        assert "Warning" in world.run("box-1", "shardkv host close-old-access").stdout
        assert b"TLS" in redis_get(a)
        for damage in ("true", f"rm -r {DATA}/run"):
            starts = [f"{shardkv} cluster up --detach" for shardkv in ("shardkv", *earlier[:-1])]
            # The launcher of 0.1.0 needs `os.pidfd_open`, which some builds of Python lack.
            for start in *starts, f"{earlier[-1]} meta run --data-dir {DATA}/meta":
                printed = developer.run(world, f"{damage}; ! {start} --port 7800")
                assert any(reason in printed for reason in ("adopted", "format 2", "not a shardkv metadata store"))
        assert "401" in developer.run(world, PAGE, code=1)
