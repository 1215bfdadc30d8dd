import shutil

import pytest

from tests.shardkv.backup.world import GOLDEN, cluster
from tests.worlds.s3_mock import mock_s3


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("cluster"), 3) as found:
        yield found


@pytest.fixture
def world(three_nodes):
    """A cluster whose only keyspace is an empty `default`."""
    admin = three_nodes.admin
    for keyspace in admin.keyspaces():
        if keyspace.state != "being dropped":
            admin.drop_keyspace(keyspace.name)
    admin.create_keyspace("default", shards=3)
    return three_nodes


@pytest.fixture
def golden(tmp_path):
    """A copy of the golden backups."""
    return shutil.copytree(GOLDEN, tmp_path / "golden")


@pytest.fixture
def s3():
    """A mock of S3, which the AWS_ variables select."""
    with mock_s3() as server:
        yield server
