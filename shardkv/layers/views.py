"""Views of a client, an engine or a transaction that replace some of its attributes, such as its codec."""

from __future__ import annotations

from functools import cache
from typing import Any, cast


def view_of(original: object, **replaced: object) -> Any:
    """Return an object with the methods of `original`, and with its current attributes except for `replaced`.

    Unlike a copy, it notices when the original is closed. Do not call methods that assign attributes, like `close`.
    """
    view: Any = object.__new__(_view_class(cast(Any, type(original))))
    vars(view).update(replaced, _original=original)
    return view


@cache
def _view_class(base: type) -> type:
    return type(base.__name__, (base,), {"__getattr__": lambda view, name: getattr(view._original, name)})
