"""How an asyncio worker treats its handler. Its blocking twin has the same names."""

import inspect
import logging

log = logging.getLogger("shardkv.queues")


class AsyncHandlerResults:
    """Awaits what a handler returns, and warns once about a handler that blocks."""

    def __init__(self, handler: object) -> None:
        self._has_warned = False

    async def complete(self, result: object, queue: str) -> None:
        if inspect.isawaitable(result):
            await result
        elif not self._has_warned:
            self._has_warned = True
            log.warning("handler_blocks_the_event_loop queue=%r hint='Use async def.'", queue)
