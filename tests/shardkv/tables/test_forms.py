"""The stored forms of a field agree with the decoder of its type."""

import random
from dataclasses import dataclass, make_dataclass
from datetime import date
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pytest
from pydantic import BaseModel, BeforeValidator, create_model

from shardkv import InvalidRecord, Table
from shardkv.tables.json_forms import JsonForm, fits
from shardkv.tables.table import schema_of


@dataclass
class Line:
    a: int
    b: Literal["x", 2] = "x"


@dataclass
class Tree:
    a: list[Tree]


class Pair(NamedTuple):
    a: int


class Loose(TypedDict, total=False):
    a: str


class Model(BaseModel):
    a: str


def draw(rng, depth=0):
    kind = rng.randrange(3) if depth < 3 else 0
    if not kind:
        return rng.choice([None, True, 1, 2, 1.5, "x", "1", "2027-01-31"])
    items = [draw(rng, depth + rng.randint(1, 3)) for _ in range(rng.randrange(3))]
    return items if kind == 1 else dict(zip(rng.sample("ab", 2), items, strict=False))


def verdicts(record_type):
    """Return the pairs of (the type reads it, it fits the forms) that occur."""
    schema, rng, found = schema_of(Table("t", record_type, key="id")), random.Random(1), set()
    forms = msgspec.json.decode(
        msgspec.json.encode((schema.forms | schema.exact_forms).get("x", ())), type=tuple[JsonForm, ...]
    )
    for _ in range(400):
        value = draw(rng)
        try:
            schema.codec.decode(msgspec.json.encode({"id": 1, "x": value}))
            found.add((True, fits(value, forms)))
        except InvalidRecord:
            found.add((False, fits(value, forms)))
    return found


EXACT = [list[str], list, set[date], tuple[float, ...], dict[str, int | None], int | str, Line | None, list[Line], Tree]
VAGUE = [
    Any,
    Pair,
    tuple[int, str],
    dict[int, Any],
    list[Literal["x", None]],
    list[Annotated[str, BeforeValidator(str)]],
]


@pytest.mark.parametrize("annotation", [*EXACT, Loose], ids=str)
def test_forms_allow_exactly_what_a_dataclass_reads(annotation):
    assert verdicts(make_dataclass("R", [("id", int), ("x", annotation)])) == {(True, True), (False, False)}


@pytest.mark.parametrize("annotation", [list[str], Model | None, list[Model]], ids=str)
def test_forms_allow_exactly_what_a_model_reads(annotation):
    assert verdicts(create_model("R", id=(int, ...), x=(annotation, ...))) == {(True, True), (False, False)}


@pytest.mark.parametrize("annotation", EXACT + VAGUE, ids=str)
def test_there_is_no_false_alarm(annotation):
    assert (True, False) not in verdicts(make_dataclass("R", [("id", int), ("x", annotation)]))
    assert (True, False) not in verdicts(create_model("R", id=(int, ...), x=(annotation, ...)))
