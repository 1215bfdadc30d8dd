"""`Calls`: logic that is written once, as a generator, and its drivers for blocking and asyncio programs."""

from collections.abc import Callable, Generator
from typing import Any

type Calls[Result] = Generator[Callable[[], Any], Any, Result]
"""Yields calls. The driver makes each, awaits it if need be, and sends in its result or throws in its error."""


def make_calls[Result](calls: Calls[Result]) -> Result:
    """Make each call, and return the result of the generator."""
    try:
        call = next(calls)
        while True:
            try:
                answer = call()
            except BaseException as error:  # noqa: BLE001 - raised again, after the cleanup
                call = calls.throw(error)
            else:
                call = calls.send(answer)
    except StopIteration as stop:
        result: Result = stop.value
        return result


async def await_calls[Result](calls: Calls[Result]) -> Result:
    """Make and await each call, and return the result of the generator."""
    try:
        call = next(calls)
        while True:
            try:
                answer = await call()
            except GeneratorExit:  # a coroutine that is being closed cannot await a cleanup
                raise
            except BaseException as error:  # noqa: BLE001 - raised again, after the cleanup
                call = calls.throw(error)
            else:
                call = calls.send(answer)
    except StopIteration as stop:
        result: Result = stop.value
        return result
