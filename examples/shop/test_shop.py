"""The shop on a real cluster. The fixture `shardkv_cluster` comes with shardkv."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from fastapi.testclient import TestClient
from shop import ORDERS, STOCK_CHECK, Product, app, ship

from shardkv import InvalidRecord, Periodic, Table, UniqueViolation

TEA = {"sku": "tea", "name": "Green tea", "price": "4.50", "stock": 5}


@pytest.fixture
def web(shardkv_cluster):
    with TestClient(app) as client:
        client.put("/products", json=TEA).raise_for_status()
        yield client


def buy(web, customer, quantity=1):
    return web.post(f"/customers/{customer}/orders", json={"sku": "tea", "quantity": quantity})


def test_an_order_is_shipped_and_shows_in_the_feed_of_its_customer(web):
    with web.websocket_connect("/customers/ann/feed") as feed:
        assert buy(web, "ann", 2).json()["total"] == "9.00"
        assert [feed.receive_json()["state"] for _ in range(2)] == ["open", "shipped"]
    assert [order["customer"] for order in web.get("/orders?state=shipped").json()["items"]] == ["ann"]
    assert web.get("/orders?state=open").json() == {"items": [], "next": None}


def test_a_shutdown_waits_for_the_order_that_is_being_shipped(shardkv_cluster, monkeypatch):
    started = threading.Event()

    async def ship_during_the_shutdown(tx, job):
        started.set()
        await app.state.stop.wait()
        await ship(tx, job)

    monkeypatch.setattr("shop.ship", ship_during_the_shutdown)
    with TestClient(app) as web:
        web.put("/products", json=TEA).raise_for_status()
        buy(web, "ann").raise_for_status()
        assert started.wait(30)
    assert shardkv_cluster.client().table(ORDERS).get("ann", 1).state == "shipped"


def test_a_waiting_order_is_cancelled_with_its_job_and_a_sale_of_the_last_item_is_announced(web, shardkv_cluster):
    db = shardkv_cluster.client()
    web.portal.call(app.state.stop.set)
    web.portal.call(asyncio.wait, [app.state.worker])
    with db.topic("sold out").subscribe() as sold_out:
        buy(web, "ann", 5).raise_for_status()
        assert next(sold_out).payload == "tea"
    assert web.delete("/customers/ann/orders/1").json()["state"] == "cancelled"
    assert web.delete("/customers/ann/orders/1").status_code == 409
    assert (db.queue("shipping").counts().ready, web.get("/products").json()["items"][0]["stock"]) == (0, 5)


def test_shipped_orders_reach_the_statement_of_their_customer(web, shardkv_cluster):
    with shardkv_cluster.client().watch("owed:ann") as owed:
        buy(web, "ann", 2).raise_for_status()
        buy(web, "ann").raise_for_status()
        assert b"13.50" in (event.value for event in owed)


def test_the_stock_check_announces_what_runs_low(shardkv_cluster, monkeypatch):
    monkeypatch.setattr("shop.STOCK_CHECK", Periodic("stock", STOCK_CHECK.payload, every=0.1))
    with shardkv_cluster.client().topic("low stock").subscribe() as low, TestClient(app) as web:
        web.put("/products", json=TEA | {"sku": "assam", "name": "Assam"}).raise_for_status()
        web.put("/products", json=TEA | {"stock": 4}).raise_for_status()
        assert next(low).payload == "tea"


def test_racing_customers_get_no_more_than_the_stock(web):
    with ThreadPoolExecutor(3) as pool:
        statuses = pool.map(lambda customer: buy(web, customer, 2).status_code, ["ann", "bob", "cy"])
    assert sorted(statuses) == [201, 201, 409]
    assert web.get("/products").json()["items"][0]["stock"] == 1


def test_a_page_token_works_only_for_its_customer(web):
    for _ in range(3):
        buy(web, "ann")
    first = web.get("/customers/ann/orders", params={"limit": 2}).json()
    second = web.get("/customers/ann/orders", params={"after": first["next"]}).json()
    assert [order["number"] for order in first["items"] + second["items"]] == [3, 2, 1]
    assert second.keys() == {"items", "next"}
    assert web.get("/customers/bob/orders", params={"after": first["next"]}).status_code == 400


def test_two_products_cannot_have_one_name(web):
    assert web.put("/products", json=TEA | {"sku": "other"}).status_code == 409


def test_a_sku_that_is_too_long_for_a_key_is_bad_input(web):
    assert web.put("/products", json=TEA | {"sku": "x" * 100_000, "name": "long"}).status_code == 400


def test_a_stored_product_that_does_not_fit_is_the_fault_of_the_server(web, shardkv_cluster):
    shardkv_cluster.client().put("products:tea#", '{"sku": "tea"}')
    with pytest.raises(InvalidRecord):  # the test client raises what a server logs and answers with 500
        buy(web, "ann")


def test_a_sale_erases_the_removed_field_and_keeps_other_unknown_ones(web, shardkv_cluster):
    db = shardkv_cluster.client()
    db.put("products:tea#", json.dumps(TEA | {"supplier": "Lee", "origin": "Assam"}))
    buy(web, "ann").raise_for_status()
    assert json.loads(db.get("products:tea#")) == TEA | {"stock": 4, "origin": "Assam"}


class TaggedProduct(Product):
    """The model of the shop's next version."""

    tags: list[str] = []


TAGGED_PRODUCTS = Table(
    "products", TaggedProduct, key="sku", indexes={"by_tag": "tags[]"}, unique={"any_case": "casefold(name)"}
)


def test_the_model_changes_while_the_old_version_sells(web, shardkv_cluster):
    def with_tags(product):
        return product.model_copy(update={"tags": product.name.lower().split()})

    # What the next version does at its start:
    products = shardkv_cluster.client().table(TAGGED_PRODUCTS)
    products.add_indexes()
    products.migrate(with_tags, name="tags", progress=lambda step: buy(web, "ann").raise_for_status())

    # The old version keeps the new field, and maintains the new indexes.
    assert buy(web, "bob").status_code == 201
    [tea] = products.index("by_tag").scan("green")
    assert (tea.tags, tea.stock) == (["green", "tea"], 2)
    assert web.put("/products", json=TEA | {"sku": "other", "name": "GREEN TEA"}).status_code == 409
    web.put("/products", json=TEA | {"sku": "mint", "name": "Mint"}).raise_for_status()
    with pytest.raises(UniqueViolation):
        products.put(TaggedProduct(sku="other", name="MINT", price=1, stock=1))
    assert products.verify().ok
