"""A user's program with a mistake on every line that ends in `# wrong`, and no other. Never run."""

from right_tables import ORDERS, Order

from shardkv import AsyncTransaction, Client
from shardkv_node.engine import Engine


def mistakes(db: Client[bytes], engine: Engine) -> None:
    db.table("orders")  # wrong
    db.table(ORDERS).put({"customer": "ann"})  # wrong
    db.table(ORDERS).get(("ann", 7))  # wrong
    db.table(ORDERS).get("ann", 7).number  # wrong
    db.table(ORDERS).page().items[0].total  # wrong
    db.table(ORDERS).index("by_number").put(Order("ann", 7))  # wrong
    engine.table(ORDERS).watch()  # wrong


async def async_mistakes(tx: AsyncTransaction) -> None:
    tx.table(ORDERS).put(Order("ann", 7))  # wrong
    await tx.table(ORDERS).add_index("by_number")  # wrong
