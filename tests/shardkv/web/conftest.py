import pytest

from tests.worlds.web import web_world


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with web_world(tmp_path_factory.mktemp("web")) as running:
        yield running
