"""Random Lua scripts and JSON texts. They avoid exactly the differences that docs/redis*.md list."""

import json

from tests.router.protocols.commands import KEYS, ON_KEYS
from tests.worlds.damage import damaged

COMMANDS = ",".join(shape for shape in ON_KEYS.split(",") if "TTL key" not in shape and "TIME" not in shape)
ATOMS = [
    *[
        "nil",
        "true",
        "false",
        "0",
        "-1",
        "3.99",
        "-3.99",
        "1e15",
        "2^53",
        "0.1+0.2",
        "1/3",
        "1e-7",
        "{}",
        "ARGV",
        "KEYS[1]",
        "ARGV[2]",
        "cjson.null",
        "tostring",
    ],
    *["''", "'text'", "'-x'", "'CODE some text'", r"'a\r\nb\r\n'", r"'a\0b'", r"""'/"\\\127\1é'""", "'12'"],
]
FORMS = [
    "{?}",
    "{?,?,?}",
    "{?,[3]=?}",
    "{[20]=?}",
    "{[1.5]=?}",
    "{[true]=?}",
    "{name=?}",
    "{ok=?}",
    "{err=?}",
    "{double=?}",
    "{big_number=?}",
    "{map={a=?}}",
    "{set={a=?}}",
    "{verbatim_string={format='txt',string=?}}",
    "{?,ok=?}",
    "setmetatable({},{__index={?}})",
    "redis.status_reply(?)",
    "redis.error_reply(?)",
    "redis.sha1hex(?)",
    "type(?)",
    "{pcall(cjson.encode,?)}",
    "{pcall(redis.call,'echo',?)}",
    "redis.pcall('echo',?)",
    "{pcall(cjson.decode,select(2,pcall(cjson.encode,?)))}",
    "{unpack({?,?})}",
    "{pcall(error,{err=type(?)})}",
]
FAILURES = [
    "error('boom')",
    "error({err='MINE boom'})",
    "error(redis.error_reply('boom'))",
    "x = 1",
    "redis = nil",
    "local y = nothing",
    "local y = {} .. 1",
    "redis.call()",
    "redis.call('get', {})",
    "redis.call('get')",
    "redis.call('nothing')",
    "redis.call('incrby', 'a', 'y')",
    "redis.sha1hex()",
    "redis.setresp(4)",
    "cjson.decode('{')",
    "cjson.encode(1/0)",
    "if then",
]
JSON_PIECES = [
    *(b"1e3 -0.5E-2 0x1F 01 +1 -inf Infinity - 1. .5 nul tru , : ] } [ { \\ \0".split()),
    *(b'"%b"' % text for text in rb"\u00e9\u20ac \ud834\udd1e \ud834 \udd1e \u12 \x \/\b \u0000".split()),
]


def literal(word):
    if isinstance(word, int):
        return str(word)
    return "'" + "".join(f"\\{byte:03}" for byte in (word if isinstance(word, bytes) else word.encode())) + "'"


def expression(rng, depth=0):
    if depth > 2 or rng.random() < 0.3:
        return rng.choice(ATOMS)
    first, *rest = rng.choice(FORMS).split("?")
    return first + "".join(f"({expression(rng, depth + 1)}){part}" for part in rest)


def json_text(rng):
    """Objects have one name, because the order of several is not defined."""

    def value(depth):
        match rng.randrange(5 if depth < 4 else 3):
            case 0:
                return rng.choice([True, False, None, 0, -1.5, 2**70, 1 / 3])
            case 1 | 2:
                return "".join(rng.choices('z["\\/é𝄞\n\x7f', k=rng.randrange(5)))
            case 3:
                return [value(depth + 1) for _ in range(rng.randrange(4))]
        return {"name": value(depth + 1)}

    text = json.dumps(value(0), ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, 1])).encode()
    at = rng.randrange(len(text) + 1)
    piece = rng.choice(JSON_PIECES)
    return rng.choice([text, damaged(rng, text), text[:at] + piece + text[at:], b"[%b, %b]" % (piece, text)])


def random_eval(rng, source):
    """Return an EVAL. It declares only some of its keys, and fails only before its first write."""
    lines = rng.choice([[], [], [], ["redis.setresp(3)"]])
    match rng.randrange(6):
        case 0:
            lines += ["", rng.choice(FAILURES), "return 1"]
        case 1:
            lines += [
                f"return {{pcall(function() return (cjson.encode((cjson.decode({literal(json_text(rng))})))) end)}}"
            ]
        case 2 | 3:
            lines += [f"return {expression(rng)}"]
        case _:
            lines += ["local results = {}"]
            for _ in range(rng.randrange(1, 6)):
                lines += [f"results[#results + 1] = {{redis.pcall({', '.join(map(literal, source.one(COMMANDS)))})}}"]
            lines += ["return results"]
    keys = rng.sample(KEYS, rng.randrange(4))
    return ["EVAL", "\n".join(lines), len(keys), *keys, "argument", 7]
