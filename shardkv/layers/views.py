"""Views of a client, an engine or a transaction that replace some of its attributes, such as its codec."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import cache, wraps
from typing import Any, TypeVar, cast

Method = TypeVar("Method", bound=Callable[..., Coroutine[Any, Any, Any]])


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


def must_be_awaited(method: Method) -> Method:
    """Decorate a coroutine method of an object with a transaction `_tx`, so that the commit refuses a missing await.

    The object's `_accessor`, such as "table", tells the error how the program got the object.
    """

    @wraps(method)
    def call(owner: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        coroutine: Any = method(owner, *args, **kwargs)
        if accessor := getattr(owner, "_accessor", None):
            coroutine.__name__ = f"{accessor}(...).{method.__name__}"
        owner._tx._awaits.add(coroutine, writes=True)
        return cast(Coroutine[Any, Any, Any], coroutine)

    return cast(Method, call)
