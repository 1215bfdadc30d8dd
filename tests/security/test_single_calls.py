"""Calls between processes that open a connection of their own, and so pay for a TLS handshake each time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from shardkv.base.data_directory import read_secret
from shardkv.errors import DeadlineExceeded
from shardkv.servers.metadata import access_states, monitoring
from shardkv.wire.hello import Identity
from shardkv.wire.messages import AccessState, raw


def view_of_router(address):
    routers = {"router-1": SimpleNamespace(address=address)}
    return SimpleNamespace(topology=SimpleNamespace(members={}, routers=routers))


@pytest.fixture(autouse=True)
def _ask_only_the_router_and_every_time(monkeypatch):
    monkeypatch.setattr(access_states, "registered_metas", lambda view: {})
    monkeypatch.setattr(access_states, "CERTIFICATES_CACHE_S", 0)


async def test_the_handshake_gets_time_of_its_own(world, monkeypatch):
    monkeypatch.setattr("shardkv.transport.single_call.TLS_HANDSHAKE_S", 30)
    monkeypatch.setattr(access_states, "ANSWER_TIMEOUT_S", 0)
    monkeypatch.setattr(monitoring, "ANSWER_TIMEOUT_S", 0)
    me = Identity("meta", "meta", secret=read_secret(world.pki.secret), tls=world.pki.tls())
    view = view_of_router(world.addresses[0])
    assert "router-1" in await access_states.AccessStates(view, lambda: me).certificates()
    assert not (await monitoring.slow_requests(view.topology, lambda: me)).silent


async def test_a_certificates_problem_stays_until_its_process_answers(pki, monkeypatch):
    silent = [DeadlineExceeded("silent")] * 2  # it is asked again in the background
    answers = [raw(AccessState(1, 100, "expired")), *silent, raw(AccessState(1, 200))]
    monkeypatch.setattr(access_states, "call_once", AsyncMock(side_effect=answers))
    states = access_states.AccessStates(view_of_router("unused"), lambda: Identity("meta", "meta", tls=pki.tls()))
    for expiry, problems in [(100, {"router-1": "expired"}), (100, {"router-1": "expired"}), (200, {})]:
        assert await states.certificates() == {"router-1": expiry}
        assert states.certificate_problems == problems


async def test_the_event_loop_serves_others_between_two_handshakes(pki, monkeypatch):
    events = []

    async def call_once(*arguments, **options):
        events.append("handshake")
        asyncio.get_running_loop().call_soon(events.append, "other work")
        return raw(AccessState(1, 100))

    monkeypatch.setattr(access_states, "call_once", call_once)
    view = view_of_router("unused")
    view.topology.members = {name: SimpleNamespace(address="unused") for name in ("node-1", "node-2")}
    await access_states.AccessStates(view, lambda: Identity("meta", "meta", tls=pki.tls())).certificates()
    assert events == ["handshake", "other work"] * 3


async def test_a_slow_process_is_heard_in_the_next_round_but_a_silent_one_is_not(pki, monkeypatch):
    async def call_once(*arguments, timeout_s, **options):
        if timeout_s < answer_s:
            raise DeadlineExceeded("silent")
        return raw(AccessState(1, 100, secret_ids=["id"]))

    async def next_round():
        await states.certificates()
        await asyncio.sleep(0)
        return states.secret_ids["router-1"]

    monkeypatch.setattr(access_states, "call_once", call_once)
    states = access_states.AccessStates(view_of_router("unused"), lambda: Identity("meta", "meta", tls=pki.tls()))
    answer_s = 3
    assert [await next_round() for _ in range(3)] == [[], ["id"], ["id"]]
    answer_s = 1000
    assert [await next_round() for _ in range(2)] == [["id"], []]
