"""The Redis commands that read, write and delete values. Each gets as many words as `table` allows. Pure."""

from shardkv_router.protocols.redis.expiry import UNITS_MS, to_ttl_ms
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import OK, SYNTAX, RedisError, to_integer, wrong_arity
from shardkv_router.protocols.redis.workspace import ABSENT, Row, Workspace

_SET_OPTIONS = ({b"NX", b"XX", b"IFEQ"}, {b"KEEPTTL", *UNITS_MS}, {b"GET"})
_GETEX_OPTIONS = ({b"PERSIST", *UNITS_MS},)
"""Groups of options that exclude each other."""


def _parse_options(words: Words, groups: tuple[set[bytes], ...]) -> dict[bytes, bytes]:
    """Return the options with their arguments."""
    options: dict[bytes, bytes] = {}
    rest = iter(words)
    for name in map(bytes.upper, rest):
        argument = next(rest, None) if name in UNITS_MS or name == b"IFEQ" else b""
        if argument is None:
            raise RedisError(SYNTAX)
        if name not in options:  # it may be repeated any number of times
            group = next((group for group in groups if name in group), None)
            if group is None or options.keys() & group:
                raise RedisError(SYNTAX)
        options[name] = argument
    return options


def _ttl_in(options: dict[bytes, bytes], command: bytes, now_ms: int) -> int:
    return next((to_ttl_ms(command, name, word, now_ms) for name, word in options.items() if name in UNITS_MS), 0)


def set_(workspace: Workspace, words: Words) -> bytes | str | None:
    """SET key value [NX | XX | IFEQ old] [GET] [EX | PX | EXAT | PXAT time | KEEPTTL]"""
    key, options = words[1], _parse_options(words[3:], _SET_OPTIONS)
    ttl_ms = _ttl_in(options, words[0], workspace.now_ms)
    if b"GET" in options or b"IFEQ" in options:
        old = workspace.get(key)
    else:
        old = workspace.peek(key) if options.keys() - UNITS_MS else ABSENT
    holds = (b"XX" if old.value is None else b"NX") not in options and options.get(b"IFEQ", old.value) == old.value
    if holds:
        workspace.put(key, words[2], old.ttl_ms if b"KEEPTTL" in options else ttl_ms)
    if b"GET" in options:
        return old.value
    return OK if holds else None


def setex(workspace: Workspace, words: Words) -> str:
    """SETEX, PSETEX key time value"""
    option = b"EX" if words[0].upper() == b"SETEX" else b"PX"
    workspace.put(words[1], words[3], to_ttl_ms(words[0], option, words[2], workspace.now_ms))
    return OK


def mset(workspace: Workspace, words: Words) -> str:
    """MSET key value [key value ...]"""
    if len(words) % 2 == 0:
        raise wrong_arity(words[0])
    for key, value in zip(words[1::2], words[2::2], strict=True):
        workspace.put(key, value)
    return OK


def msetnx(workspace: Workspace, words: Words) -> bool:
    """SETNX key value; MSETNX key value [key value ...]"""
    if len(words) % 2 == 0:
        raise wrong_arity(words[0])
    workspace.inseparable.append(list(words[1::2]))
    if sum(map(workspace.exists, words[1::2])):
        return False
    mset(workspace, words)
    return True


def get(workspace: Workspace, words: Words) -> bytes | None:
    """GET key"""
    return workspace.get(words[1]).value


def mget(workspace: Workspace, words: Words) -> list[bytes | None]:
    """MGET key [key ...]"""
    return workspace.values_of(words[1:])


def getset(workspace: Workspace, words: Words) -> bytes | None:
    """GETSET key value"""
    old = get(workspace, words)
    workspace.put(words[1], words[2])
    return old


def getdel(workspace: Workspace, words: Words) -> bytes | None:
    """GETDEL key"""
    old = get(workspace, words)
    workspace.delete(words[1])
    return old


def getex(workspace: Workspace, words: Words) -> bytes | None:
    """GETEX key [EX | PX | EXAT | PXAT time | PERSIST]"""
    options = _parse_options(words[2:], _GETEX_OPTIONS)
    row = workspace.get(words[1])
    if row.value is not None and options:
        ttl_ms = _ttl_in(options, words[0], workspace.now_ms)
        if ttl_ms or row.ttl_ms:
            workspace.put(words[1], row.value, ttl_ms)
    return row.value


def append(workspace: Workspace, words: Words) -> int:
    """APPEND key value"""
    row = workspace.get(words[1])
    value = (row.value or b"") + words[2]
    workspace.put(words[1], value, row.ttl_ms)
    return len(value)


def strlen(workspace: Workspace, words: Words) -> int:
    """STRLEN key"""
    return len(get(workspace, words) or b"")


def getrange(workspace: Workspace, words: Words) -> bytes:
    """GETRANGE key first last"""
    first, last = to_integer(words[2]), to_integer(words[3])
    value = get(workspace, words) or b""
    if last < first < 0:
        return b""
    first, last = (max(0, index + len(value)) if index < 0 else index for index in (first, last))
    return value[first : last + 1]


def setrange(workspace: Workspace, words: Words) -> int:
    """SETRANGE key offset value"""
    offset, part = to_integer(words[2]), words[3]
    if offset < 0:
        raise RedisError("offset is out of range")
    row = workspace.get(words[1])
    value = row.value or b""
    if part:
        if offset + len(part) > workspace.value_bytes_max:
            raise RedisError("string exceeds maximum allowed size (proto-max-bulk-len)")
        value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
        workspace.put(words[1], value, row.ttl_ms)
    return len(value)


def copy_options(words: Words) -> tuple[int | None, bool]:
    """Return the database that COPY names, if any, and whether it replaces the target."""
    number, replace, rest = None, False, iter(words[3:])
    for name in map(bytes.upper, rest):
        if name == b"REPLACE":
            replace = True
        elif name == b"DB" and (word := next(rest, None)) is not None:
            number = to_integer(word)
        else:
            raise RedisError(SYNTAX)
    return number, replace


def copy(workspace: Workspace, words: Words) -> bool:
    """COPY source target [REPLACE]"""
    number, replace = copy_options(words)
    if number is not None:
        raise RedisError("COPY with DB is not supported inside MULTI or a script. Send it separately.")
    if words[1] == words[2]:
        raise RedisError("source and destination objects are the same")
    workspace.inseparable.append([words[1], words[2]])
    return put_copy(workspace, words[2], workspace.get(words[1]), replace=replace)


def put_copy(workspace: Workspace, key: bytes, source: Row, *, replace: bool) -> bool:
    """Store a row under `key`, and return whether that was done."""
    is_taken = workspace.exists(key) and not replace
    if source.value is None or is_taken:
        return False
    workspace.put(key, source.value, source.ttl_ms)
    return True


def rename(workspace: Workspace, words: Words) -> str | bool:
    """RENAME, RENAMENX key new"""
    source, target, only_if_absent = words[1], words[2], words[0].upper() == b"RENAMENX"
    workspace.inseparable.append([source, target])
    row, is_taken = workspace.get(source), workspace.exists(target)
    if row.value is None:
        raise RedisError("no such key")
    if only_if_absent and is_taken:
        return False
    if source != target:
        workspace.put(target, row.value, row.ttl_ms)
        workspace.delete(source)
    return only_if_absent or OK


def delete(workspace: Workspace, words: Words) -> int:
    """DEL, UNLINK key [key ...]"""
    return sum(map(workspace.delete, words[1:]))


def delifeq(workspace: Workspace, words: Words) -> bool:
    """DELIFEQ key value"""
    return get(workspace, words) == words[2] and workspace.delete(words[1])


def exists(workspace: Workspace, words: Words) -> int:
    """EXISTS, TOUCH key [key ...]"""
    return sum(map(workspace.exists, words[1:]))


def type_(workspace: Workspace, words: Words) -> str:
    """TYPE key"""
    return "string" if workspace.exists(words[1]) else "none"


def memory_usage(workspace: Workspace, words: Words) -> int | None:
    """MEMORY USAGE key [SAMPLES count]: the size of key and value."""
    if len(words) > 3 and (len(words) != 5 or words[3].upper() != b"SAMPLES" or to_integer(words[4]) < 0):
        raise RedisError(SYNTAX)
    value = workspace.get(words[2]).value
    return None if value is None else len(words[2]) + len(value)


DIVISIBLE = (mget, mset, delete, exists)
"""Commands that can run on one part of their words after the other. Their results are then joined or added."""
