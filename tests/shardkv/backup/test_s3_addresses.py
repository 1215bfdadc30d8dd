"""Locations on S3 with their own endpoint, region and keys."""

import os

import pytest

from shardkv.backup import list_backups
from shardkv.backup.following.retention_holds import reader_of, tag_of
from shardkv.backup.location.repository import open_objects
from shardkv.errors import InvalidArgument, StorageError
from tests.worlds.s3_mock import LOCATION, mock_s3

NAMED = "s3://far-site@bucket/kv"
KEYS = {"AWS_ACCESS_KEY_ID": "far-id", "AWS_SECRET_ACCESS_KEY": "hush"}


def set_own(name, **variables):
    """Requires: `mock_s3`, which restores the environment."""
    os.environ.update({f"SHARDKV_S3_{name}_{variable}": value for variable, value in variables.items()})


def url_of(server):
    return f"http://127.0.0.1:{server.server_port}"


@pytest.mark.parametrize("general", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
def test_one_process_reaches_buckets_of_the_same_name_on_two_servers(general):
    with mock_s3() as far, mock_s3() as near:
        os.environ.update({general: url_of(near), "AWS_SESSION_TOKEN": "near-token"})
        set_own("FAR_SITE", AWS_ENDPOINT_URL=url_of(far), AWS_REGION="far-1", AWS_CHECKSUM_ALGORITHM="sha256", **KEYS)
        assert open_objects(f"{NAMED}/").location == NAMED
        open_objects(NAMED).write("far", [b"x"])
        open_objects(LOCATION).write("near", [b"x"])
    assert ([*far.objects], [*near.objects]) == (["kv/far"], ["kv/near"])
    for server, key, region, token in ((far, "far-id", "far-1", None), (near, "dummy", "us-east-1", "near-token")):
        headers = server.last_headers
        assert f"Credential={key}/" in headers["Authorization"] and f"/{region}/s3/" in headers["Authorization"]
        assert (headers["x-amz-security-token"], "x-amz-checksum-sha256" in headers) == (token, server is far)


def test_an_address_without_a_name_has_the_variables_of_its_bucket(s3):
    set_own("BUCKET", AWS_SESSION_TOKEN="own-token", **KEYS)
    set_own("BUCKET_AWS", AWS_REGION="of another bucket")
    s3.fault = lambda method, key: 403
    with pytest.raises(StorageError, match="put SHARDKV_S3_BUCKET_ before"):
        list_backups(LOCATION)
    assert "Credential=far-id/" in s3.last_headers["Authorization"]
    assert s3.last_headers["x-amz-security-token"] == "own-token"


@pytest.mark.parametrize(
    ("variables", "named"),
    [
        ({}, "AWS_ENDPOINT_URL"),
        ({"AWS_ENDPOINT_URL": ""}, "AWS_ENDPOINT_URL is"),
        ({"AWS_SECRET_ACCESS_KEY": "hush"}, "AWS_ACCESS_KEY_ID is"),
        ({"AWS_SESSION_TOKEN": "hush"}, "AWS_ACCESS_KEY_ID is"),
        ({"AWS_REGOIN": "far-1"}, "AWS_REGOIN is"),
        ({"AWS_TIMEOUT": "soon"}, "AWS_TIMEOUT"),
    ],
)
def test_unusable_variables_of_a_location_are_refused_by_their_full_name(s3, variables, named):
    set_own("FAR_SITE", **variables)
    with pytest.raises(InvalidArgument, match=f"SHARDKV_S3_FAR_SITE_{named}") as refusal:
        open_objects(NAMED)
    assert "hush" not in str(refusal.value)


def test_the_server_identifies_a_location_and_its_name_does_not(s3):
    set_own("FAR_SITE", AWS_ENDPOINT_URL=url_of(s3))
    assert (tag_of(NAMED), reader_of(NAMED)) == (tag_of(LOCATION), reader_of(LOCATION))
    set_own("FAR_SITE", AWS_ENDPOINT_URL="http://127.0.0.1:7702")
    assert tag_of(NAMED) != tag_of(LOCATION) and reader_of(NAMED) != reader_of(LOCATION)
