"""The status page in Chromium."""

import re
import shutil
from functools import partial

import pytest

from shardkv import Admin
from tests.worlds.cluster import frozen
from tests.worlds.waiting import until
from tests.worlds.web import ODD_QUEUE_SHOWN, mostly_frozen, repeating, shards_of, web_world

pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed")]


@pytest.fixture
def page(world):
    """The open page. It must raise no error, and request nothing from elsewhere."""
    from playwright.sync_api import sync_playwright

    problems = []
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
    ):
        page = browser.new_page()
        page.on("pageerror", lambda error: problems.append(error))
        page.on("console", lambda message: "net::" in message.text or problems.append(message.text))
        page.on("request", lambda request: request.url.startswith(world.web.url) or problems.append(request.url))
        page.goto(world.web.url)
        page.wait_for_selector(".tile")
        yield page
    assert problems == []


def shows(page, selector, text):
    until(lambda: text in page.inner_text(selector), what=f"{text} in {selector}")


def test_it_shows_transactions_once_there_are_any(world, page):
    with world.client(timeout=30) as db:
        db.transact(lambda tx: tx.put("key", "x"))
    page.wait_for_selector("#transactions tbody tr")
    shows(page, "#transactions", "\t1\t0\t0\t0\t")


def test_it_lists_the_clients_with_their_names_as_text(world, page):
    name = "<b id=bold>billing</b>"
    with world.client(client_name=name, timeout=30) as db, repeating(lambda stop: db.get("key")):
        shows(page, "#clients tbody tr", name)
    assert "status page" in page.inner_text("#clients") and not page.locator("#bold").count()


def test_a_phone_shows_who_loads_a_node_who_has_left_and_who_holds_a_snapshot(world, page):
    with world.client(client_name="hot", timeout=30) as db, repeating(lambda stop: db.get("key")):
        until(lambda: re.search(r"hot\n.*\s+node-\d \((9\d|100)%\)", page.inner_text("#clients")))
    overview = world.web.overview()
    overview["clients"]["rows"][0] |= {"connections": 0, "snapshots": 1}
    page.route("**/overview.json", lambda route: route.fulfill(json=overview))
    page.set_viewport_size({"width": 390, "height": 844})
    for text in ("has left", "holds 1 snapshot", "Mostly on"):
        box = page.locator("#clients").get_by_text(text).bounding_box()
        assert 0 <= box["x"] < box["x"] + box["width"] <= 390


def test_it_names_the_keyspace_of_a_job(world, page):
    with Admin(world.address) as admin:
        admin.create_keyspace("orders", shards=1)
        admin.wait_job(admin.set_replicas("orders", 3).id)
        shows(page, "#jobs", "replicas of keyspace orders")
        admin.drop_keyspace("orders")
        admin.wait_ready()


def test_an_open_page_asks_for_a_login_once_the_cluster_requires_one(page, tmp_path):
    with web_world(tmp_path, "--nodes", "1", "--shards", "2") as own:
        other = page.context.browser.new_page()
        other.goto(own.web.url)
        shows(other, "#figures", "on 1 node")
        own.run("cluster", "down", "--data-dir", str(own.data_dir))
        own.run("cluster", "up", "--detach", "--secure", "--data-dir", str(own.data_dir))
        try:
            shows(other, "#health", "log in as a user")
            assert own.web.request("/")[0] == 401
        finally:
            own.run("cluster", "down", "--data-dir", str(own.data_dir))


def test_it_works_by_keyboard_on_a_phone_and_in_the_dark(world, page):
    shows(page, "h1", "Healthy")
    assert (page.locator("#processes tbody tr").count(), page.locator(".tile").count()) == (5, 16)
    page.wait_for_selector("#throughput .area", state="attached")
    page.press("#throughput", "ArrowLeft")
    assert ":" in page.inner_text("#latency .when")

    page.focus("#keyspace")
    for key in ("Tab", "Home", "ArrowDown", "ArrowRight"):
        page.keyboard.press(key)
    second = sorted(shards_of(world, "node-2"))[1]
    shows(page, "#shard", f"Shard {second}\n")
    before = page.inner_text("#processes")
    until(lambda: page.inner_text("#processes") != before)
    assert page.evaluate("document.activeElement.dataset.shard") == str(second)

    background = "getComputedStyle(document.body).backgroundColor"
    light = page.evaluate(background)
    page.emulate_media(color_scheme="dark")
    assert page.evaluate(background) != light
    page.press("#theme", "Enter")
    assert page.evaluate(background) == light

    page.set_viewport_size({"width": 320, "height": 640})
    assert page.evaluate("document.documentElement.scrollWidth") == 320


def test_it_loads_with_a_login_in_its_address(world, page):
    other = page.context.browser.new_page()
    other.goto(world.web.url.replace("://", "://monitor:token@"))
    shows(other, "h1", "Healthy")


def test_a_paused_or_hidden_page_has_no_verdict(page):
    hide = "hidden => { Object.defineProperty(document, 'hidden', {value: hidden, configurable: true}); "
    hide += "document.dispatchEvent(new Event('visibilitychange')) }"
    for change in lambda _: page.click("#pause"), partial(page.evaluate, hide):
        until(lambda: page.title() == "Healthy · shardkv")
        change(True)
        assert (page.title(), page.inner_text("h1")) == ("Paused · shardkv", "Paused")
        change(False)
    until(lambda: page.title() == "Healthy · shardkv")


def test_it_asks_once_when_the_login_has_ended(world, page):
    other, refused = page.context.browser.new_page(), []
    other.clock.install()
    other.goto(world.web.url)
    shows(other, "#figures", "on 3 nodes")
    other.route("**/overview.json", lambda route: refused.append(route.fulfill(status=401)))
    shows(other, "#health", "The login has ended")
    other.clock.run_for(60_000)
    other.evaluate("fetch('ready')")  # answered after any request that the timers have started
    assert len(refused) == 1


def test_many_shards_and_long_names_fit_a_phone(world, page):
    overview = world.web.overview()
    shard = overview["shards"][0] | {"bytes": 1000}
    overview["shards"] = [shard | {"id": number} for number in range(33)]
    size = {"name": "k" * 100, "max_bytes": 10**6, "used_bytes": 0, "when_full": "refuse", "evicted_keys": 0}
    overview["sizes"] = [size]
    page.route("**/overview.json", lambda route: route.fulfill(json=overview))
    page.set_viewport_size({"width": 360, "height": 640})
    until(lambda: page.locator(".tile").count() == 33)
    assert len({tile.bounding_box()["width"] for tile in page.locator(".tile").all()}) == 1
    assert page.locator("#sizes td").first.bounding_box()["width"] < 200
    page.locator(".tile").first.evaluate("tile => tile.scrollIntoView({block: 'end'})")
    page.locator(".tile").first.click()
    details = page.locator("#shard").bounding_box()
    assert details["y"] + details["height"] < 641


def test_keys_stay_text(world, page):
    markup = "<img src=x onerror=console.log(1)>"
    with Admin(world.address) as admin:
        admin.create_keyspace("odd", partition="range", split_at=[markup.encode() + b"\xff\x1b"])
    page.select_option("#keyspace", "odd")
    shows(page, "#shard", markup + r"\xff\x1b")
    assert (page.locator(".tile").count(), page.locator("main img").count()) == (2, 0)


def test_it_shows_queues_and_says_what_it_does_not_know(world, page):
    shows(page, "#queues", f"{ODD_QUEUE_SHOWN}\tdefault\t1\t0\t0\t")
    assert page.locator("main img").count() == 0
    overview = world.web.overview()
    queues = overview["queues"]
    queues |= {"is_stale": True, "is_capped": True, "problem": "No answer."}
    queues["rows"][0]["figures"]["ready"] = {"value": 10_000, "is_capped": True}
    queues["rows"].append({"keyspace": "other", "name": "", "figures": None})
    page.route("**/overview.json", lambda route: route.fulfill(json=overview))
    for text in ("stale", "≥ 10,000", "may not read\tother\tunknown", "No answer.", "may be more queues"):
        shows(page, "#queues-card", text)
    page.set_viewport_size({"width": 320, "height": 640})
    until(lambda: page.evaluate("document.documentElement.scrollWidth") == 320)


def test_it_follows_a_move_a_slow_node_and_outages(world, page):
    with Admin(world.address) as admin, world.client(timeout=30) as db:
        db.put_many({str(number): "x" * 1000 for number in range(3000)})
        job = admin.move_shard(min(shards_of(world, "node-1")), "node-3", rate_bytes_s=1000)
        shows(page, "#jobs", "to node-3")
        shows(page, "#shards", "receiving")
        admin.cancel_job(job.id)
        shows(page, "#jobs", "cancelled\nended")
        keys = [str(number) for number in range(50)]
        with repeating(lambda stop: db.get_many(keys)), mostly_frozen(world.pid("node-2")):
            shows(page, "#health", "node-2 is slow")
            shows(page, "#slow", "process paused")
    with frozen(world, "node-3"):
        shows(page, "#health", "node-3 does not answer")
        assert page.locator(".tile.unavailable").count() == len(shards_of(world, "node-3"))
    page.context.set_offline(True)
    shows(page, "#health", "The web process does not answer. The cluster may still be serving. Run shardkv")
    page.context.set_offline(False)
    shows(page, "#live", "Live")


def test_it_tells_a_repair_that_advances_from_one_that_is_stuck(world, page):
    repair = {"node": "node-1", "shards": 4, "shards_done": 1, "bytes_done": 3e7, "bytes_total": 1e8}
    repairs = [repair | {"bytes_s": 2e6, "eta_s": 35}, repair | {"node": "node-2", "bytes_s": 0, "eta_s": None}]
    overview = world.web.overview() | {"repairs": repairs}
    page.route("**/overview.json", lambda route: route.fulfill(json=overview))
    shows(page, "#repairs", "fetching\n1 of 4 shards · 30 MB of 100 MB · 70 MB left · 2 MB/s · about 35 s left")
    shows(page, "#repairs", "not advancing\n1 of 4 shards · 30 MB of 100 MB · 70 MB left · 0 B/s")
