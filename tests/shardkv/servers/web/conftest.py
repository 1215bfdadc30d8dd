import pytest

from tests.worlds.web import ODD_QUEUE, web_world


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with web_world(tmp_path_factory.mktemp("web")) as running:
        with running.client(timeout=30) as db:
            db.queue(ODD_QUEUE).put("job")  # before the first request, so that no test waits for a second survey
        yield running
