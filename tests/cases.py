"""Combinations of parameters: a few for the default run, the others for the battery, and new seeds for the search."""

import os
from collections.abc import Collection, Iterable
from itertools import product
from typing import Any

import pytest
from hypothesis import settings

SEARCH_SEED = int(os.environ["SEARCH_SEED"]) if os.environ.get("SEARCH_SEED") else None
"""The first seed that the search has drawn for this process. None in the proof."""


def combinations(*values: Iterable[object], default: Collection[tuple[object, ...]]) -> list[Any]:
    """All combinations of these values, for `pytest.mark.parametrize`. Those not in `default` are marked `long`."""
    every = list(product(*values))
    assert set(default) <= set(every), "a combination of the default run does not exist"
    return [pytest.param(*one, marks=() if one in default else pytest.mark.long) for one in every]


def long_only(*values: object) -> list[Any]:
    """These parameters, marked `long`. A tuple holds the values of several arguments."""
    return [pytest.param(*(one if isinstance(one, tuple) else (one,)), marks=pytest.mark.long) for one in values]


def seeds(default: int, *, long: int = 0, first: int = 0, **findings: int) -> list[Any]:
    """The seeds of a random test: `default` in the default run, and `long` more in the battery.

    The search runs the test with as many new ones. `findings`: seeds that once failed, named after their fault.
    """
    if SEARCH_SEED is not None:
        marks = [pytest.mark.search, pytest.mark.long]
        return [pytest.param(SEARCH_SEED + number, marks=marks) for number in range(default + long)]
    fixed = range(first, first + default + long)
    named = [pytest.param(seed, id=name, marks=pytest.mark.long) for name, seed in findings.items()]
    return [*fixed[:default], *long_only(*fixed[default:]), *named]


def effort(*, proof: int, search: int) -> int:
    """The length of a random test, in its own unit. Not for one with `seeds`, whose findings must repeat."""
    return proof if SEARCH_SEED is None else search


def examples(count: int) -> int:
    """`max_examples` for a property test: `count`, or the share of it that conftest.py gives this run."""
    return count * settings().max_examples // 100
