"""The patterns of commands such as KEYS and SCAN. Pure."""

from shardkv.base.globs import Glob
from shardkv.errors import InvalidArgument
from shardkv_router.protocols.redis.replies import RedisError


class Pattern(Glob):
    """A parsed pattern. Raises RedisError if it is too long, which fails only its own command of a MULTI or script."""

    def __init__(self, text: bytes) -> None:
        try:
            super().__init__(text)
        except InvalidArgument as error:
            raise RedisError(error.message) from None
