"""What a router knows of a client's request whose rows are answered at different times."""

from time import process_time
from types import SimpleNamespace
from typing import Any

from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Read, Values
from shardkv_router.client_request import ClientRequest


def test_rows_that_wait_take_no_time_while_there_is_no_news_of_them() -> None:
    told: list[Values] = []
    connection: Any = SimpleNamespace(answer_some=told.append, limits=DEFAULT_LIMITS)
    request = ClientRequest(connection, Read(1, 0, 0, None, [b"k"] * 10_000, apart=True), None, "default", 0.0)
    request.on_answer(Values(0, 0, [b"v"] * 5000), range(5000))
    began = process_time()
    for _ in range(5000):
        request.answer_some_rows()
    assert process_time() - began < 0.5
    request.on_answer(Values(0, 0, [b"w"]), [7000])
    request.answer_some_rows()
    assert [some.places for some in told] == [[*range(5000)], [7000]]
