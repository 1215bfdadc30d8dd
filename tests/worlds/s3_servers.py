"""MinIO and Garage on loopback (the packages minio-server and garage of conda-forge). s3.py has SeaweedFS.

Each yields the environment variables that select it. It has an empty BUCKET.
"""

import contextlib
import os
import shutil
import subprocess

import pytest

from tests.worlds.ports import free_port
from tests.worlds.s3 import BUCKET, HOST
from tests.worlds.waiting import until

KEY, SECRET = "GK" + "0" * 24, "1" * 64
"""Garage insists on this form."""
REGION = "us-east-1"
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


@contextlib.contextmanager
def _running(directory, command, **variables):
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), **variables}
    with (directory / f"{command[0]}.out").open("wb") as output:
        server = subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output)
    try:
        yield
    finally:
        server.kill()
        server.wait()


def _variables(port):
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_EC2_METADATA_DISABLED": "true"}
    return {"AWS_ENDPOINT_URL": f"http://{HOST}:{port}", "AWS_REGION": REGION, "NO_PROXY": HOST, **keys}


def signed_request(variables, method, path, *options):
    command = ["curl", "-fs", "--noproxy", "*", "-m", "20", "-X", method, "--aws-sigv4", f"aws:amz:{REGION}:s3"]
    command += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u", f"{KEY}:{SECRET}", *options]
    return subprocess.run([*command, f"{variables['AWS_ENDPOINT_URL']}/{path}"], capture_output=True, text=True)


@contextlib.contextmanager
def minio(directory):
    """Its bucket keeps versions."""
    variables = _variables(port := free_port())
    command = ["minio", "server", "data", "--address", f"{HOST}:{port}", "--quiet"]
    quiet = {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}
    with _running(directory, command, MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, **quiet):
        until(lambda: not signed_request(variables, "PUT", BUCKET).returncode, timeout_s=60, what="the bucket")
        signed_request(variables, "PUT", f"{BUCKET}?versioning=", "--data", VERSIONING).check_returncode()
        yield variables


@contextlib.contextmanager
def garage(directory):
    def run(*arguments, check=True):
        command = ["garage", "-c", "garage.toml", *arguments]
        return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=check)

    port, inner = free_port(), f"{HOST}:{free_port()}"
    (directory / "garage.toml").write_text(
        f'metadata_dir = "meta"\ndata_dir = "data"\ndb_engine = "sqlite"\nreplication_factor = 1\n'
        f'rpc_bind_addr = "{inner}"\nrpc_public_addr = "{inner}"\nrpc_secret = "{SECRET}"\n'
        f'[s3_api]\ns3_region = "{REGION}"\napi_bind_addr = "{HOST}:{port}"\n'
    )
    with _running(directory, ["garage", "-c", "garage.toml", "server"]):
        until(lambda: not run("status", check=False).returncode, timeout_s=60, what="Garage")
        run("layout", "assign", "-z", "here", "-c", "1G", run("node", "id", "-q").stdout.partition("@")[0])
        run("layout", "apply", "--version", "1")
        run("key", "import", "--yes", KEY, SECRET)
        run("bucket", "create", BUCKET)
        run("bucket", "allow", "--read", "--write", "--owner", BUCKET, "--key", KEY)
        yield _variables(port)
