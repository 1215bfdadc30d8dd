"""Methods that tell a transaction about each call, so that its commit can refuse a missing `await`."""

import inspect
import sys
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, TypeVar, cast

Method = TypeVar("Method", bound=Callable[..., Coroutine[Any, Any, Any]])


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

    return cast(Method, as_coroutine_function(call))


def as_coroutine_function(function: Method) -> Method:
    """Make `inspect`, and so mocks with a `spec`, treat a plain function that returns a coroutine as an `async def`."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        # Python 3.11 has no marker. There, the flag only informs `inspect`: an instruction creates the coroutine.
        code = function.__code__
        function.__code__ = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)
    return function
