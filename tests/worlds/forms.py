"""Runs the text of a blocking test on the asyncio client too. A generated twin is not the same program.

`AsyncForm` wraps an `AsyncClient`, and all that it returns, so that each call blocks. The client's event loop runs in a
thread of its own. Each thread of the test stands for one task, and a function that the library calls back runs in a
thread that stands for the calling task.

A test that uses the fixture `form` runs once for each form. The asyncio one is long, unless the test is marked
`both_forms`, as those of workers, waits and subscriptions are. Mark a test of threads or forks `blocking_only`.
"""

import asyncio
import inspect
import threading
import weakref
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest

from shardkv import AsyncClient, Client
from tests.worlds.starvation import no_starvation

CALL_BACK = {"transact": 0, "work": 0, "work_any": 1}
"""The methods that await a function, and the position of that argument."""


def parametrize_form(metafunc, blocking=("blocking",)):
    """Call it from `pytest_generate_tests`. `blocking`: the forms besides `asyncio`."""
    if "form" in metafunc.fixturenames:
        has_mark = metafunc.definition.get_closest_marker
        second = pytest.param("asyncio", marks=() if has_mark("both_forms") else pytest.mark.long)
        has_one_form = has_mark("blocking_only") or inspect.iscoroutinefunction(metafunc.function)
        metafunc.parametrize("form", [*blocking, *([] if has_one_form else [second])])


@contextmanager
def clients_in(form):
    """Give a function with the arguments of `Client`. Its clients are closed at the end."""
    with ExitStack() as stack:
        bridge = stack.enter_context(_Bridge().running()) if form == "asyncio" else None

        def connect(*arguments, **options):
            kind = partial(bridge.call, AsyncClient) if bridge else Client
            stack.callback((client := kind(*arguments, **options)).close)
            return client

        yield connect


class _Task:
    """Carries out the calls of one thread, in order and in one task."""

    def __init__(self, loop):
        self._loop, self._calls = loop, asyncio.Queue()
        self.is_serving = True

    def call(self, function):
        result = Future()
        self._loop.call_soon_threadsafe(self._calls.put_nowait, (function, result))
        try:
            return result.result()
        finally:
            if not result.done():  # the test has timed out, and its clean-up must not wait for this call
                self.is_serving = False

    def end(self):
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._calls.put_nowait, None)

    async def serve(self):
        try:
            while call := await self._calls.get():
                await self._carry_out(*call)
                del call  # a lock or a job may end with its last reference
        finally:
            self.is_serving = False
            while not self._calls.empty():
                if call := self._calls.get_nowait():
                    call[1].set_exception(asyncio.CancelledError())

    async def _carry_out(self, function, result):
        try:
            value = function()
            result.set_result(await value if inspect.isawaitable(value) else value)
        except BaseException as error:
            result.set_exception(error)
            if asyncio.current_task().cancelling():
                raise


class _Owner:
    """Lives as long as the thread that has it."""

    def __init__(self, task):
        self.task = task
        weakref.finalize(self, task.end)


class _Bridge:
    def __init__(self):
        self._loop, self._local = asyncio.new_event_loop(), threading.local()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    @contextmanager
    def running(self):
        self._thread.start()
        try:
            with no_starvation(self._loop, self._thread.ident):
                yield self
        finally:
            asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def call(self, function, /, *arguments, **options):
        """Call a function on the loop, and wait for its result. On the loop itself, return it as it is."""
        call = partial(function, *_unwrapped(arguments), **_unwrapped(options))
        if threading.current_thread() is self._thread:
            return call()
        owner = getattr(self._local, "owner", None)
        if owner is None or not owner.task.is_serving:
            owner = self._local.owner = _Owner(_Task(self._loop))
            asyncio.run_coroutine_threadsafe(owner.task.serve(), self._loop)
        return self.wrapped(owner.task.call(call))

    def awaitable(self, function):
        """Return a coroutine function that runs a blocking one. After a cancellation, its thread continues alone."""

        async def call(*arguments, **options):
            task, result = _Task(self._loop), Future()

            def run():
                self._local.owner = _Owner(task)
                try:
                    result.set_result(_unwrapped(function(*map(self.wrapped, arguments), **options)))
                except BaseException as error:  # noqa: BLE001
                    result.set_exception(error)
                task.end()

            threading.Thread(target=run, daemon=True).start()
            await task.serve()
            return result.result()

        return call

    def wrapped(self, value):
        if type(value) in (list, tuple):
            return type(value)(map(self.wrapped, value))
        has_twin = type(value).__name__.startswith("Async") or type(value).__module__.startswith("shardkv.client.aio")
        is_asyncio = has_twin or hasattr(type(value), "__anext__") or hasattr(type(value), "__aenter__")
        return AsyncForm(self, value) if is_asyncio else value


async def _cancel_other_tasks():
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others, timeout=5)


def _unwrapped(value):
    if type(value) in (list, tuple):
        return type(value)(map(_unwrapped, value))
    if type(value) is dict:
        return {key: _unwrapped(each) for key, each in value.items()}
    return value._target if isinstance(value, AsyncForm) else value


class AsyncForm:
    """An object of the asyncio client, with the interface of its blocking twin."""

    def __init__(self, bridge, target):
        vars(self).update(_bridge=bridge, _target=target)

    def __getattr__(self, name):
        found = getattr(self._target, name)
        if not inspect.isroutine(found) and not isinstance(found, partial):
            return self._bridge.wrapped(found)

        def call(*arguments, **options):
            arguments, place = [*arguments], CALL_BACK.get(name, len(arguments))
            if place < len(arguments) and callable(arguments[place]):
                arguments[place] = self._bridge.awaitable(arguments[place])
            return self._bridge.call(found, *arguments, **options)

        return call

    def __setattr__(self, name, value):
        """A test may replace a coroutine function with a blocking one."""
        is_awaited = inspect.iscoroutinefunction(getattr(type(self._target), name, None))
        setattr(self._target, name, self._bridge.awaitable(value) if is_awaited else _unwrapped(value))

    def __delattr__(self, name):
        delattr(self._target, name)

    def __enter__(self):
        return self._bridge.call(self._target.__aenter__)

    def __exit__(self, *error):
        return self._bridge.call(self._target.__aexit__, *error)

    def __iter__(self):
        return self._bridge.call(aiter, self._target)

    def __next__(self):
        try:
            return self._bridge.call(anext, self._target)
        except StopAsyncIteration:
            raise StopIteration from None

    def __eq__(self, other):
        return self._target == _unwrapped(other)

    def __hash__(self):
        return hash(self._target)

    def __repr__(self):
        return repr(self._target)
