"""The guide to web applications: its files, saved as a project, pass its own tests."""

import re

import pytest

from shardkv import Client
from tests.worlds.documents import section_of

pytest_plugins = ["pytester"]

SECTIONS = ("FastAPI", "Django", "Workers and forks", "Test a web application")
"""The other two have tests beside those of their backends."""
TESTS_OF_THE_HANDLERS = """
def test_a_damaged_page_token_is_rejected(web):
    assert web.get("/notes/ann", params={"after": "nonsense"}).status_code == 400


def test_a_note_that_does_not_fit_is_logged(web, shardkv_cluster, caplog):
    shardkv_cluster.client().put("notes:ann#todo#", "{}")
    assert web.get("/notes/ann/todo").status_code == 500 and "notes:ann#todo#" in caplog.text


def test_a_huge_title_is_rejected(web):
    assert web.put("/notes", json={"author": "ann", "title": "x" * 70_000, "text": ""}).status_code == 400
"""
TESTS_OF_THE_TRANSACTIONS = """
from concurrent.futures import ThreadPoolExecutor

from shardkv import Overloaded


def rush(db, buy):
    db.put("stock", "10")
    with ThreadPoolExecutor(8) as pool:
        statuses = [reply.status_code for reply in pool.map(buy, range(16))]
    confirmed = {b"ticket:%d" % buyer for buyer, status in enumerate(statuses) if status == 200}
    assert confirmed == {*db.scan(prefix="ticket:", keys_only=True)}
    assert int(db.get("stock")) == 10 - len(confirmed)
    return sorted(statuses)


def test_a_route_sells_its_stock(web, shardkv_cluster):
    assert rush(shardkv_cluster.client(), lambda buyer: web.put(f"/tickets/{buyer}")) == [200] * 10 + [409] * 6


def test_a_dependency_confirms_only_what_it_has_stored(web, shardkv_cluster, monkeypatch):
    import asyncio, notes

    async def sell_together(tx, buyer, sell=notes.sell, barrier=asyncio.Barrier(8)):
        try:
            await sell(tx, buyer)
        finally:
            await barrier.wait()

    monkeypatch.setattr(notes, "sell", sell_together)
    assert {*rush(shardkv_cluster.client(), lambda buyer: web.put(f"/once/{buyer}"))} == {200, 503}


def test_a_route_that_runs_out_of_time_asks_to_try_again(web, monkeypatch):
    import asyncio, notes

    async def wait_forever(tx, buyer):
        await asyncio.Event().wait()

    monkeypatch.setattr(notes, "sell", wait_forever)
    assert web.put("/quick/ann").status_code == 503


def test_a_view_sells_its_stock(shardkv_cluster, monkeypatch):
    import views

    monkeypatch.setattr(views, "db", shardkv_cluster.client())
    assert rush(views.db, lambda buyer: views.buy(None, buyer)) == [200] * 10 + [409] * 6

    def refuse(tx, buyer):
        raise Overloaded("Too busy.")

    monkeypatch.setattr(views, "sell", refuse)
    assert views.buy(None, "late").status_code == 503
"""


@pytest.mark.long
def test_the_applications_pass_their_tests_and_leave_the_development_cluster_alone(
    shared_cluster, pytester, monkeypatch
):
    development = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace()}"
    page = "".join(section_of("web-applications.md", heading) for heading in SECTIONS)
    page = page.replace("shardkv://127.0.0.1:7400", development)
    for name, code in re.findall(r"^```python\n# (\w+\.py)\n(.*?)^```", page, re.M | re.S):
        with (pytester.path / name).open("a", encoding="utf-8") as file:  # the settings come in two parts
            file.write(code)
    with (pytester.path / "test_notes.py").open("a", encoding="utf-8") as file:
        file.write(TESTS_OF_THE_HANDLERS + TESTS_OF_THE_TRANSACTIONS)
    pytester.makeini("[pytest]\nshardkv_nodes = 1\n")
    monkeypatch.setenv("SHARDKV_ROUTER", development)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")

    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=10)

    with Client(development) as db:
        assert db.count() == 0
