"""docs/production.md, followed block by block on three new machines. It needs a package index."""

import json
import re
import shutil
import subprocess
import sys
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from tests.deployment.scripts import run_script
from tests.worlds.documents import DOCS, ROOT, blocks
from tests.worlds.machines import machines_world
from tests.worlds.s3_mock import mock_s3
from tests.worlds.waiting import until

PAGE = (DOCS / "production.md").read_text(encoding="utf-8")
HOSTS = FIRST, SECOND, THIRD = ["box-1", "box-2", "box-3"]
PROMETHEUS = "127.0.0.1:9090"
"""In the namespace of the host `desk`."""


def test_the_page_is_short():
    assert len(PAGE.split()) <= 1000


@contextmanager
def prometheus(directory, configuration):
    """Yield a function that returns the series of a query."""

    def query(expression):
        with suppress(OSError), opener.open(f"http://{PROMETHEUS}/api/v1/query", f"query={expression}".encode()) as got:
            return json.load(got)["data"]["result"]
        return []

    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    (directory / "prometheus.yml").write_text(
        f"global: {{scrape_interval: 8s, evaluation_interval: 5s}}\n{configuration}"
    )
    options = "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={PROMETHEUS}"
    with subprocess.Popen(["prometheus", *options], cwd=directory) as process:
        try:
            yield query
        finally:
            process.kill()


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.skipif(not shutil.which("prometheus"), reason="prometheus is not installed")
def test_the_page_leads_to_replicas_backups_and_alerts(tmp_path):
    wheels, index = tmp_path / "wheels", tmp_path / "wheels/index"
    run_script(f"{sys.executable} -m pip wheel --quiet -w {index} '{ROOT}[encryption,etcd,s3,tls,web]'", tmp_path)
    run_script(f"mv {index}/shardkv-* {index}/lz4-* {wheels}", tmp_path)
    with machines_world(tmp_path, HOSTS) as world, mock_s3(host=world.net.addresses["desk"]) as s3:
        world.more_shared += [wheels, "/etc/ssl/certs"]
        page = re.sub(r"10\.0\.0\.(\d)", lambda found: world.net.addresses[f"box-{found[1]}"], PAGE)
        page = page.replace("my-bucket", "bucket")
        scripts = re.findall(r"(?ms)^```sh\n(.*?)^```", page)
        install, found, join, user, backup, follow, restore, monitor, collect, wait = scripts

        def run(host, script):
            return world.run(host, f"set -e; PATH=/opt/shardkv/bin:$PATH\n{script}").stdout

        def as_owner(script):
            return run(FIRST, f". /etc/shardkv/admin.env\n{script}")

        def copy(path, host):
            shutil.copyfile(world.path(FIRST, path), world.path(host, path))

        # The machines share a read-only /usr, which already has Debian's packages.
        install = re.sub(r"(?m)^(apt|ln) .*", "", install)
        for host in HOSTS:
            world.boot(host)
            run(host, f"cd {wheels}; export PIP_NO_INDEX=1 PIP_FIND_LINKS={index}\n{install}")
        run(FIRST, found)
        for host in SECOND, THIRD:
            copy("/root/cluster.join", host)
            printed = run(host, join.replace(world.net.addresses[SECOND], world.net.addresses[host]))
        assert "The cluster is ready" in printed

        printed = run(FIRST, user.replace("user add app", "user add app >token"))
        cluster_id = json.loads(world.path(FIRST, "/var/lib/shardkv/node-1/node.json").read_text())["cluster_id"]
        assert cluster_id in printed
        names = {"token": world.path(FIRST, "/root/token").read_text().strip(), "cluster_id": cluster_id}
        exec(blocks(page, "python").replace("ca.pem", str(world.path(FIRST, "/etc/shardkv/ca.pem"))), names)
        with names["db"] as db:
            endpoint = f"AWS_ENDPOINT_URL=http://{world.net.addresses['desk']}:{s3.server_port}\n"
            world.path(FIRST, "/root/s3.env").write_text(blocks(page, "ini").replace("...", "dummy") + endpoint)
            as_owner(backup)
            copy("/etc/backup.key", SECOND)
            copy("/root/s3.env", SECOND)
            run(SECOND, follow)
            assert "\nhello" in as_owner(restore)
            assert not any(b"hello" in data for data, _ in [*s3.objects.values()])

            for host in HOSTS:
                run(host, monitor)
            as_owner(collect)
            files = shutil.copytree(world.path(FIRST, "/root/for-prometheus"), tmp_path / "prometheus")
            with prometheus(files, blocks(page, "yaml")) as query:
                until(lambda: len(query("up == 1")) == 3 and not query("ALERTS"), timeout_s=120)
                world.power_off(THIRD)
                until(lambda: query('ALERTS{alertstate="firing"}') and db.incr("calls"), timeout_s=300)
            world.boot(THIRD)
            as_owner(wait)
            assert (db.get("greeting"), db.get("calls")) == (b"hello", b"1")
