"""A misbehaving router, and both kinds of client connected to it."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.shardkv.client.dict_router import DictRouter
from tests.shardkv.client.faces import FACES, open_face

HANGS_S = 30.0
"""Only a call that ignores its timeout takes so long."""


@pytest.fixture
def router() -> Iterator[DictRouter]:
    with DictRouter() as running:
        yield running


@pytest.fixture(params=FACES)
def db(request: pytest.FixtureRequest, router: DictRouter) -> Iterator[Any]:
    with open_face(request.param, router.address, timeout=2 * HANGS_S) as client:
        yield client
