"""`--timeout` as the limit of a command that waits for work in the cluster.

Invariant: once the time is up, the next request of any `Admin` of the command raises `TimeIsUp`. So every loop that
polls the cluster ends, without knowing of the limit. The work itself continues.
"""

import functools
import time
from collections.abc import Callable
from math import inf
from typing import Any

import click

from shardkv.base.units import to_timeout_s
from shardkv.cli.options import SECONDS
from shardkv.errors import DeadlineExceeded
lazy from shardkv.admin.admin_connection import TIME_LEFT

HELP = "Stop waiting after this long, and exit with 3. The work continues.  [default: no limit]"


class TimeIsUp(Exception):
    """The limit was reached. It is no ShardKVError, since loops that wait retry those."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s

    def error(self, state: str = "", *, hint: str, detail: dict[str, Any] | None = None) -> DeadlineExceeded:
        """Return the error for the user. `state`: a sentence about what is not finished."""
        return DeadlineExceeded(f"Stopped waiting after {self.limit_s:g} s. {state}".rstrip(), hint=hint, detail=detail)


def time_left_s() -> float:
    """Return the remaining seconds of the command, for a wait that sends no request. Raises TimeIsUp."""
    limit = TIME_LEFT.get()
    return inf if limit is None else limit()


def with_wait_limit[R](command: Callable[..., R]) -> Callable[..., R]:
    """Let --timeout limit the whole command. Put it above `with_admin` or `with_target`, whose option it replaces."""
    params = getattr(command, "__click_params__", [])
    others = [each for each in params if each.name != "timeout"]

    @functools.wraps(command)
    def limited(*args: Any, **options: Any) -> R:
        limit_s = options["timeout"] if others != params else options.pop("timeout")
        if limit_s is None:
            return command(*args, **options)
        end = time.monotonic() + to_timeout_s(limit_s, 0)

        def remaining_s() -> float:
            if (left_s := end - time.monotonic()) <= 0:
                raise TimeIsUp(limit_s)
            return left_s

        try:
            with TIME_LEFT.set(remaining_s):
                return command(*args, **options)
        except TimeIsUp as up:
            raise up.error(hint="What has started continues in the cluster; see `shardkv cluster status`.") from None

    vars(limited)["__click_params__"] = [*others]
    return click.option("--timeout", type=SECONDS, help=HELP)(limited)
