"""The tasks of the tests. Import this module only once Django is configured."""

import sys

from django.tasks import task

during_call = []
"""Functions that `call_back` calls."""


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task(takes_context=True)
async def attempt(context):
    return context.attempt


@task
def fail(how):
    if how == "exit":
        sys.exit(1)
    return {"raise": lambda: 1 / 0, "unserializable": object, "huge": lambda: "x" * 200_000}[how]()


@task
def call_back():
    return during_call.pop()()


def undecorated():
    return "called"
