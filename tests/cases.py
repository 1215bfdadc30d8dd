"""Combinations of parameters: a few for the default run, the others for the long battery."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import product
from typing import Any

import pytest
from hypothesis import settings


def combinations(*values: Iterable[object], default: Collection[tuple[object, ...]]) -> list[Any]:
    """All combinations of these values, for `pytest.mark.parametrize`. Those not in `default` are marked `long`."""
    every = list(product(*values))
    assert set(default) <= set(every), "a combination of the default run does not exist"
    return [pytest.param(*one, marks=() if one in default else pytest.mark.long) for one in every]


def long_only(*values: object) -> list[Any]:
    """These parameters, marked `long`. A tuple holds the values of several arguments."""
    return [pytest.param(*(one if isinstance(one, tuple) else (one,)), marks=pytest.mark.long) for one in values]


def examples(count: int) -> int:
    """`max_examples` for a property test: `count`, or the share of it that conftest.py gives the default run."""
    return count * settings().max_examples // 100
