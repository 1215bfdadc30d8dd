import pytest

from tests.shardkv.conftest import run  # noqa: F401
from tests.worlds.secure import Pki, secure_cluster


@pytest.fixture(scope="package")
def world(tmp_path_factory):
    with secure_cluster(tmp_path_factory.mktemp("secure")) as running:
        with running.admin() as admin:
            admin.create_keyspace("other", shards=2)
        yield running


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "tls")
