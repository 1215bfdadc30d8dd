"""The blocking client's calls, with a signal's handler run at each of their steps: it raises, or uses the client, too.

What must hold afterwards, also with a single connection: the next calls work, each gets its own answer, and nothing of
what was begun is kept.
"""

import time
from collections.abc import Callable, Iterator

import pytest

from shardkv import Client
from tests.shardkv.client.dict_router import DictRouter
from tests.worlds.interrupts import everywhere
from tests.worlds.waiting import until

ROWS = 40
pytestmark = pytest.mark.filterwarnings("ignore:unclosed", "ignore::pytest.PytestUnraisableExceptionWarning")
"""A socket that was being made is closed by who finds it unused."""


@pytest.fixture
def db(router: DictRouter) -> Iterator[Client[bytes]]:
    router.page_rows = 7
    router.store.update({b"%02d" % number: b"value %d" % number for number in range(ROWS)})
    with Client(router.address, timeout=5, connections_max=1) as client:
        yield client


CALLS: dict[str, Callable[[Client[bytes]], object]] = {
    "get": lambda db: db.get("01"),
    "put": lambda db: db.put("new", "value"),
    "put_many": lambda db: db.put_many({"new": "value", "newer": "value"}),
    "get_many": lambda db: db.get_many(["01", "02"]),
    "scan": lambda db: list(db.scan(limit=20)),
    "count": lambda db: db.count(),
}


@pytest.mark.parametrize(
    ("what", "connected"),
    [
        pytest.param(
            what,
            connected,
            marks=[] if what in (("put", "get_many") if connected else ("get",)) else pytest.mark.long,
            id=f"{what}-{'connected' if connected else 'new'}",
        )
        for what in CALLS
        for connected in (True, False)
    ],
)
def test_a_call_that_is_interrupted_anywhere_disturbs_no_other(
    db: Client[bytes], router: DictRouter, what: str, connected: bool
) -> None:
    def call() -> object:
        if not connected:
            for connection in db._transport._routers._idle:
                connection.usable = False
        return CALLS[what](db)

    steps = 0
    for steps in everywhere(call):
        number = steps % ROWS
        assert db.get(b"%02d" % number) == b"value %d" % number
    assert steps > 30
    assert db.get_many(router.store) == router.store
    assert not db._transport._routers._lock._is_owned()
    until(lambda: router.connections == 1, what="the end of all connections but one")
    assert len(db._transport._routers._existing) < 10  # a leak would leave one for most steps


@pytest.mark.timeout(30)
def test_connecting_that_is_interrupted_anywhere_does_not_hang(db: Client[bytes]) -> None:
    """The steps of a whole call vary from one run to the next, so that the test above may miss one."""
    dialer = db._transport._routers._dialer
    assert max(everywhere(lambda: dialer.connect(5, time.monotonic() + 5).close())) > 30


def test_a_handler_may_use_the_client_in_the_middle_of_a_call(router: DictRouter) -> None:
    router.store.update({b"%02d" % number: b"value %d" % number for number in range(ROWS)})
    inner: list[bytes | None] = []
    with Client(router.address, timeout=5, connections_max=3) as db:
        for _ in everywhere(lambda: db.put("new", "value"), lambda: inner.append(db.get("01"))):
            assert db.get("02") == b"value 2"
        assert inner == [b"value 1"] * len(inner) and len(inner) > 30
        assert len(db._transport._routers._idle) <= 3
