"""Steps on a running cluster of `host up`: a wrong clock, a new secret or CA, expired certificates, and a lost etcd.

Each procedure of docs/security.md ends by replacing a machine, which is when an outdated credential shows.
"""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor

from shardkv.host.join_file import read_join_file
from shardkv.transport.security.certificates import create_authority, issue
from tests.deployment.founding import owner, provide, up
from tests.worlds.replicated import CLOCK_AHEAD
from tests.worlds.waiting import until

BOXES = ("box-1", "box-2", "box-3")
PIDS = "systemctl show -p MainPID 'shardkv-*' | sort"
LOSE_MEMBER = "systemctl stop shardkv-etcd && rm -r /var/lib/shardkv/etcd"


def host(world, box, command, code=0):
    printed = world.run(box, f"shardkv host {command}", code).stdout
    print(printed)
    return printed


def status(world):
    return " ".join(world.run("box-1", ". /etc/shardkv/admin.env && shardkv cluster status", None).stdout.split())


def start_with_a_clock_that_is_ahead(world):
    world.run("box-3", "mkdir /etc/clock && touch /etc/clock/ahead")
    world.path("box-3", "/etc/clock/sitecustomize.py").write_text(CLOCK_AHEAD)
    world.run("box-3", "systemctl set-environment PYTHONPATH=/etc/clock && systemctl restart shardkv-node")
    until(lambda: "The start of node-3 waits" in status(world), timeout_s=120)
    assert "s ahead of" in world.run("box-3", "systemctl show -p StatusText shardkv-node").stdout
    world.run("box-3", "rm /etc/clock/ahead && systemctl unset-environment PYTHONPATH")
    owner(world, "box-1", "cluster wait --safe --timeout 120")


def lose_a_machine(world, addresses):
    """Returns the arguments with which `host up` replaces it."""
    world.lose("box-3")
    provide(world, "box-3")
    return f"{addresses[2]} --join cluster.join --replace"


def replace_the_machine(world, arguments):
    assert "is ready" in up(world, "box-3", arguments)
    owner(world, "box-3", "cluster wait --safe --timeout 200")


def change_the_ca(world, addresses):
    authority, old = create_authority("company"), world.path("box-1", "/etc/shardkv/ca.pem").read_text()

    def install_certificate(box):
        issued = issue(authority, ["shardkv", addresses[BOXES.index(box)], "127.0.0.1"])
        world.path(box, "/etc/shardkv/key.pem").write_text(issued.key)
        world.path(box, "/etc/shardkv/cert.pem").write_text(issued.certificate)

    def trust(certificates, boxes):
        for box in boxes:
            world.path(box, "/etc/shardkv/ca.pem").write_text(certificates)

    trust(old + authority.certificate, BOXES)
    for box in BOXES:
        install_certificate(box)
    trust(authority.certificate, BOXES)
    until(lambda: "trusted CA" not in status(world), timeout_s=60)  # the processes notice new files within a second
    owner(world, "box-1", "cluster wait --safe --timeout 120")
    arguments = lose_a_machine(world, addresses)
    assert "changed its CA" in up(world, "box-3", arguments, code=None)
    world.path("box-3", "/etc/shardkv").mkdir()
    trust(authority.certificate, ["box-3"])
    install_certificate("box-3")
    world.run("box-3", "chmod -R go= /etc/shardkv")
    replace_the_machine(world, arguments)


def change_the_secret(world, addresses):
    before = [world.run(box, PIDS).stdout for box in BOXES]
    world.run("box-1", "cp /etc/shardkv/secret old-secret && cp cluster.join old.join")
    assert "has not reached meta-2" in host(world, "box-1", "secret new --join cluster.join")
    assert "Nothing was changed" in host(world, "box-1", "secret drop-old --force", code=2)
    assert "already started" in host(world, "box-2", "secret new --join cluster.join", code=2)
    shutil.copy(world.path("box-1", "/root/cluster.join"), world.directory)
    for box in BOXES[1:]:
        shutil.copy(world.directory / "cluster.join", world.path(box, "/root"))
        host(world, box, "secret add --join cluster.join")
    printed = [host(world, box, "secret drop-old") for box in BOXES]
    assert "may still open" in printed[0] and "only the newest" in printed[-1]
    as_before = ". /etc/shardkv/admin.env && SHARDKV_SECRET_FILE=old-secret shardkv user list"
    assert "does not have the secret" in world.run("box-1", as_before, None).stdout
    assert "newest secret" in host(world, "box-1", "secret add --join old.join", code=2)
    assert [world.run(box, PIDS).stdout for box in BOXES] == before
    arguments = lose_a_machine(world, addresses)
    shutil.copy(world.path("box-1", "/root/old.join"), world.path("box-3", "/root"))
    assert "old.join is outdated" in up(world, "box-3", arguments.replace("cluster.join", "old.join"), code=None)
    replace_the_machine(world, arguments)


def let_etcds_certificates_expire(world, addresses):
    authority = read_join_file(world.directory / "cluster.join").etcd_ca

    def install(days):
        for box, address in zip(BOXES, addresses, strict=True):
            issued = issue(authority, [address, "localhost", "127.0.0.1", "::1"], days=days)
            world.path(box, "/etc/shardkv/etcd-key.pem").write_text(issued.key)
            world.path(box, "/etc/shardkv/etcd-cert.pem").write_text(issued.certificate)

    install(20)
    until(lambda: re.search("etcd at .* meta-3 for etcd expires within 20 days", status(world)), timeout_s=120)
    install(-1)
    for box in BOXES:  # open connections outlast their certificates
        world.run(box, "systemctl restart shardkv-etcd")
    until(lambda: "for etcd has expired. Run `shardkv host renew-certificates" in status(world), timeout_s=120)
    advised = re.search("`shardkv host (.*)`", up(world, "box-1", f"{addresses[0]} --join cluster.join", code=2))[1]
    for box in BOXES:
        host(world, box, advised)
    owner(world, "box-1", "cluster wait --safe --timeout 120")
    until(lambda: "expire" not in status(world), timeout_s=120)
    arguments = lose_a_machine(world, addresses)
    world.path("box-3", "/etc/shardkv").mkdir()
    world.path("box-3", "/etc/shardkv/ca.pem").write_text(create_authority("left from a trial").certificate)
    replace_the_machine(world, arguments)


def rebuild(world, boxes, options="", code=0):
    with ThreadPoolExecutor(len(boxes)) as pool:
        return [*pool.map(lambda box: host(world, box, f"rebuild-metadata --timeout 300 {options}", code), boxes)][-1]


def lose_most_members_of_etcd(world, addresses):
    assert "most members of etcd answer" in host(world, "box-1", "rebuild-metadata", code=2)
    world.run("box-2", LOSE_MEMBER)
    world.run("box-3", "systemctl stop shardkv-etcd")
    until(lambda: re.search("Start etcd-2, etcd-3.*host rebuild-metadata", status(world)), timeout_s=120)
    assert "host rebuild-metadata" in up(world, "box-2", f"{addresses[1]} --replace", code=3)
    assert "Run it there too" in host(world, "box-1", "rebuild-metadata --timeout 1", code=3)
    assert f"--lost {addresses[2]}`" in rebuild(world, BOXES, code=2)
    world.run("box-3", LOSE_MEMBER)

    # The first attempt fails halfway, and a reboot must then create no new cluster.
    world.run("box-3", "touch /var/lib/shardkv/etcd")
    assert "unfinished" in rebuild(world, BOXES, code=None)
    world.run("box-3", "rm /var/lib/shardkv/etcd && ! systemctl is-enabled shardkv-meta")
    assert "is rebuilt" in rebuild(world, BOXES)


def lose_a_member_and_a_machine(world, addresses):
    world.lose("box-1")
    world.run("box-2", LOSE_MEMBER)
    printed = rebuild(world, BOXES[1:], f"--lost {addresses[0]}")
    provide(world, "box-1")
    world.run("box-1", re.search("shardkv host up ADDRESS[^`]*", printed)[0].replace("ADDRESS", addresses[0]))
    owner(world, "box-2", "cluster wait --safe --timeout 200")
