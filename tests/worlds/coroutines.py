"""The pytest plugin for `async def` tests. It is apart from tests/conftest.py so that `.ci/clients` can load it."""

import asyncio
import inspect
import threading

import pytest

from tests.worlds.starvation import CPU_S_MAX, no_starvation

LONG_CPU_S_MAX = 30.0
"""A long test may prepare much data on its loop."""


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine function in an event loop of its own. It fails if that loop is starved."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    cpu_s_max = LONG_CPU_S_MAX if pyfuncitem.get_closest_marker("long") else CPU_S_MAX
    with asyncio.Runner() as runner, no_starvation(runner.get_loop(), threading.get_ident(), cpu_s_max):
        runner.run(pyfuncitem.obj(**arguments))
    return True
