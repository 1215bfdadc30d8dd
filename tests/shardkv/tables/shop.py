"""The table that most tests of tables use."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from shardkv import Table

START = datetime(2027, 1, 31, tzinfo=UTC)
KEY = ("customer", "number")
INDEXES = {"by_state": ("state", "placed")}


@dataclass
class Order:
    customer: str
    number: int
    state: str = "open"
    placed: datetime = START
    invoice: str | None = None


ORDERS = Table("orders", Order, key=KEY, indexes=INDEXES, unique={"invoice": "invoice"})


def day(number):
    return START + timedelta(days=number)


def numbers(records):
    return [record.number for record in records]
