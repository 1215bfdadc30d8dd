"""`shardkv queue work`: runs a program's handler for the jobs of the program's own queue objects."""

import logging
import os
import pkgutil
import sys
from collections.abc import Mapping
from typing import Any
lazy import asyncio

import click

from shardkv.cli.options import SECONDS
from shardkv.errors import InvalidArgument
from shardkv.queues.arguments import DEFAULT_GRACE_S, DEFAULT_LEASE_S
lazy from shardkv import AsyncQueue, Queue


@click.command("work", short_help="Run a worker.")
@click.argument("queues", metavar="MODULE:QUEUES")
@click.argument("handler", metavar="MODULE:HANDLER")
@click.option("--concurrency", type=int, default=1, help="The number of jobs at a time.")
@click.option("--time-limit", type=SECONDS, metavar="SECONDS", help="Fail a job that runs for longer. Default: none.")
@click.option(
    "--lease",
    type=SECONDS,
    default=DEFAULT_LEASE_S,
    metavar="SECONDS",
    help="How soon jobs return if this process dies.",
)
@click.option(
    "--grace", type=SECONDS, default=DEFAULT_GRACE_S, metavar="SECONDS", help="How long running jobs get after a stop."
)
def work(queues: str, handler: str, **options: Any) -> None:
    """Call a function for each job, until SIGTERM or Ctrl-C. Modules are also found in the current directory.

    QUEUES names what `db.queue(...)` has returned, or a list of those, of which the first has priority. So the client,
    the codecs and the retries are those of your program. For periodic jobs, name a dict from each queue to a list of
    its `Periodic` objects.

    \b
    Example:
      shardkv queue work tasks:mail tasks:send --concurrency 4
    """
    sys.path.insert(0, os.getcwd())
    found, function = _imported(queues), _imported(handler)
    listed: list[Any] = list(found) if isinstance(found, Mapping | list | tuple) else [found]
    if not listed or not any(all(isinstance(each, kind) for each in listed) for kind in (Queue, AsyncQueue)):
        raise InvalidArgument(
            f"{queues} is neither a queue nor a list of queues of one kind of client.",
            hint="Name what db.queue(...) has returned.",
        )
    for queue in listed:  # like every command, it never continues in another cluster
        queue._store.db._locator.identity.bond.stays = True
    if isinstance(found, Mapping):
        options["periodic"] = found
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    if isinstance(listed[0], Queue):
        Queue.work_any(listed, function, **options)
    else:
        asyncio.run(AsyncQueue.work_any(listed, function, **options))


def _imported(name: str) -> Any:
    """Return the object with this name. Any other error in the program's module keeps its traceback."""
    module, _, attribute = name.partition(":")
    if not all(part.isidentifier() for part in [*module.split("."), *attribute.split(".")]):
        raise click.UsageError(f"{name!r} does not have the form MODULE:NAME, as in tasks:mail.")
    try:
        found = pkgutil.resolve_name(f"{module}:")
    except ModuleNotFoundError as error:
        raise InvalidArgument(f"Cannot import {module}: {error}.", hint="Run this in your project's folder.") from None
    for part in attribute.split("."):
        if not hasattr(found, part):
            raise InvalidArgument(f"The module {module} has no {attribute}.")
        found = getattr(found, part)
    return found
