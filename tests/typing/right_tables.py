"""A user's program with tables, which `mypy --strict` accepts. Never run."""

from dataclasses import dataclass
from typing import Any, assert_type

from shardkv import AsyncClient, AsyncTransaction, Client, Table, TableClient, TablePage, TableReport, Transaction
from shardkv_node.engine import Engine


@dataclass
class Order:
    customer: str
    number: int


ORDERS = Table("orders", Order, key=("customer", "number"), indexes={"by_number": "number"})


def ship(tx: Transaction, number: int) -> Order | None:
    tx.table(ORDERS).put(Order("ann", number), ttl=60)
    return tx.table(ORDERS).get("ann", number)


def blocking(db: Client[str, Any, Any], plain: Client[bytes], engine: Engine) -> None:
    orders = assert_type(db.table(ORDERS), TableClient[Order])
    assert_type(orders.get("ann", 7), Order | None)
    assert_type(orders.delete("ann", 7), bool)
    assert_type(list(orders.scan("ann", start=1)), list[Order])
    page = assert_type(orders.index("by_number").page(7, after=None), TablePage[Order])
    assert_type(page.items, list[Order])
    assert_type(page.next, str | None)
    assert_type(orders.verify(progress=lambda step: step.done), TableReport)
    assert_type(orders.update("ann", 7, state="sent"), Order | None)
    assert_type(orders.get_many([("ann", 7)]), dict[tuple[str, int], Order | None])
    assert_type(orders.migrate(lambda order: order, name="once"), int)
    assert_type(orders.load([Order("ann", 7)]) + orders.count("ann") + orders.drop(), int)
    with orders.watch("ann") as watch:
        assert_type(next(watch).value, Order | Any)
    assert_type(plain.transact(ship, 7), Order | None)
    assert_type(engine.transact(ship, 7), Order | None)
    assert_type(engine.table(ORDERS).index("by_number").get(7), Order | None)


async def with_asyncio(db: AsyncClient[bytes], tx: AsyncTransaction) -> None:
    await tx.table(ORDERS).put(Order("ann", 7))
    assert_type(await db.table(ORDERS).get("ann", 7), Order | None)
    assert_type([order async for order in tx.table(ORDERS).scan()], list[Order])
    async with db.table(ORDERS).watch() as watch:
        assert_type((await anext(watch)).value, Order | Any)
