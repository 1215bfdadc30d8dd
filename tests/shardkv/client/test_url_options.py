"""The options of a URL."""

import random
from urllib.parse import quote

import pytest

from shardkv import Admin, AsyncClient, Client, InvalidArgument
from shardkv.client.core.url_options import parse_options


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_url_replaces_defaults_but_no_argument(kind, router):
    def settings(db):
        return db._timeout_s, db._transport._nodes is not None, db._sessions is not None

    url = f"shardkv://{router.address}?timeout=1m&direct=false&retry_writes=0"
    assert settings(kind(router.address)) == (5, True, True)
    assert settings(kind(url)) == (60, False, False)
    assert settings(kind(url, timeout=5.0, direct=True, retry_writes=True)) == (5, True, True)
    assert (Admin(url)._timeout_s, Admin(url, timeout=30.0)._timeout_s) == (60, 30)


def test_both_clients_take_a_url_with_a_limit_of_connections(router):
    url = f"shardkv://{router.address}?connections_max=4"
    assert Client(url)._transport._nodes._size == 4
    assert AsyncClient(url)._transport.addresses == router.address


def test_a_command_takes_the_timeout_of_its_url(run, router):
    router.delay_s = lambda asked: 0.3
    line = ("put", "a", "1", "--router", f"shardkv://{router.address}?timeout=0.05")
    assert (run(*line).code, run(*line, "--timeout", "30").code) == (3, 0)


def test_celery_takes_the_timeout_of_its_urls(router):
    celery = pytest.importorskip("celery")
    pytest.importorskip("shardkv.contrib.celery").register()
    url = f"shardkv://{router.address}?timeout=7&cluster_id=ours"
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    with app.connection() as connection:
        assert connection.transport.db._timeout_s == app.backend._sending_db._timeout_s == 7


@pytest.mark.parametrize(
    "query",
    ["SECRET=1", "timeout=SECRET", "timeout=nan", "timeout=0", "direct=", "direct=1&direct=0", "cluster_id=", "&"],
)
def test_a_bad_option_is_refused_without_repeating_it(query):
    with pytest.raises(InvalidArgument) as refused:
        parse_options(query)
    assert "SECRET" not in str(refused.value)


def test_a_timeout_may_be_in_milliseconds():
    assert parse_options("timeout=500ms") == {"timeout": 0.5}


def test_an_unknown_option_is_named():
    with pytest.raises(InvalidArgument, match=r"unknown option socket_timeout\. Use .*timeout"):
        parse_options("direct=1&socket_timeout=2")


def test_random_paths_survive_among_other_options():
    rng = random.Random(1)
    for _ in range(300):
        path = "".join(rng.choices("a&=?%+/ é", k=6))
        pairs = rng.sample([f"ca_file={quote(path)}", "timeout=2", "direct=True"], 3)
        assert parse_options("&".join(pairs)) == {"ca_file": path, "timeout": 2, "direct": True}
    assert parse_options("ca_file=/r&d/ca.pem") == {"ca_file": "/r&d/ca.pem"}, "0.7.0 needed no escape"
