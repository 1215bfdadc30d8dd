"""A real S3 server on loopback: SeaweedFS (`weed`; the package seaweedfs of conda-forge)."""

import contextlib
import json
import shutil
import subprocess

import pytest

from tests.worlds.ports import free_port
from tests.worlds.waiting import until

BUCKET = "backups"
HOST = "127.0.0.1"


@contextlib.contextmanager
def s3_server(directory):
    """Yield the environment variables that select the server, which has an empty BUCKET."""
    if shutil.which("weed") is None:
        pytest.skip("SeaweedFS (weed) is not installed")
    keys = {"accessKey": "dummy", "secretKey": "dummy-secret"}
    identity = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = {
        f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
    }
    options = f"-dir=. -ip={HOST} -ip.bind={HOST} -s3 -s3.config=s3.json -s3.port.iceberg=0 -master.telemetry=false"
    options += " -master.volumeSizeLimitMB=64 -volume.max=100 -filer.localSocket=filer.sock -s3.localSocket=s3.sock"
    command = ["weed", "server", *options.split(), *(f"-{name}={port}" for name, port in ports.items())]
    endpoint = f"http://{HOST}:{ports['s3.port']}"
    create = ["curl", "-fs", "--noproxy", "*", "-m", "10", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]
    create += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u", ":".join(keys.values()), f"{endpoint}/{BUCKET}"]
    with (directory / "weed.out").open("wb") as output:
        server = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)
    try:
        until(lambda: subprocess.run(create, capture_output=True).returncode == 0, timeout_s=60, what="the bucket")
        yield {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": keys["accessKey"],
            "AWS_SECRET_ACCESS_KEY": keys["secretKey"],
            "NO_PROXY": HOST,
        }
    finally:
        server.kill()
        server.wait()
