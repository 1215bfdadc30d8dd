"""Methods that tell a transaction about each call, so that its commit can refuse a missing `await`."""

import inspect
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, cast


def must_be_awaited[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method) -> Method:
    """Decorate a coroutine method of an object with a transaction `_tx`, so that the commit refuses a missing await.

    The object's `_accessor`, such as "table", tells the error how the program got the object.
    """

    @wraps(method)
    def call(owner: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        coroutine: Any = method(owner, *args, **kwargs)
        if accessor := getattr(owner, "_accessor", None):
            coroutine.__name__ = f"{accessor}(...).{method.__name__}"
        owner._tx._unawaited.add(coroutine, writes=True)
        return cast(Coroutine[Any, Any, Any], coroutine)

    return cast(Method, inspect.markcoroutinefunction(call))  # for mocks with a `spec`
