"""Random Redis commands, wrong ones too. They avoid exactly the differences that docs/redis-details.md lists."""

import platform

TAGGED = [b"{t}a", b"{t}b", b"{t}c"]
KEYS = [*TAGGED, b"a", b"ab", b"b]", b"c\r\n", "é".encode()]
NUMBERS = [0, 1, -1, 2, 5, -3, 100, 2**63 - 1, -(2**63), 2**63, "01", "+1", " 1", "1.0", "", "y"]
FLOATS = ["1.5", "-0.25", "3", "1e3", ".5", "5.", "inf", "nan", "y", "", " 1"]
if platform.machine() == "x86_64":
    FLOATS += ["0.1", "1000.2", "-1e-20", "1e30"]
WRONG_TIMES = [0, -1, "y", "", 2**63, -(2**63)]
WORDS = {
    "key": KEYS,
    "tagged": TAGGED,
    "value": [*NUMBERS, "text", "a\r\nb", "$3", "v" * 3000],
    "number": NUMBERS,
    "index": [0, 1, 2, -1, -2, -100, 100, "y"],
    "float": FLOATS,
    "pattern": ["*", "a*", "?", "*b*", "[a-c]*", "[^a]*", "{t}[ab]", "b\\]", "a", "[", "*[b", "[]", "??*?", "[c-a]"],
    "flag": ["NX", "XX", "GT", "LT", "nx", "GET", "KEEPTTL", "PERSIST", "EX"],
    "condition": ["NX", "XX", "GT", "LT"],
}
ON_KEYS = """GET key, GET key, SET key value, SET key value, SET key value flag, SET key value flag flag,
SET key value EX s, SET key value px ms, SET key value EXAT at flag, SET key value flag PXAT pat, SETNX key value,
SETEX key s value, PSETEX key ms value, MGET key key key, MSET key value key value, MSETNX key value key value,
RENAME key key, RENAMENX key key,
GETSET key value, GETDEL key, GETEX key, GETEX key flag, GETEX key EX s, GETEX key PXAT pat, APPEND key value,
STRLEN key, GETRANGE key index index, INCR key, DECR key, INCRBY key number, DECRBY key number, INCRBYFLOAT key float,
DEL key, DEL key key key, UNLINK key key, EXISTS key key, TOUCH key key, TYPE key, EXPIRE key s, PEXPIRE key ms,
EXPIRE key s condition, EXPIREAT key at, PEXPIREAT key pat condition flag, TTL key, TTL key, PTTL key, PERSIST key,
SETRANGE key index value, COPY key key, COPY key key REPLACE, EXPIRETIME key, PEXPIRETIME key,
PING, PING value, ECHO value, NOTHING tagged number"""
OTHERS = """KEYS pattern, KEYS pattern, DBSIZE, EXEC, DISCARD, UNWATCH, SELECT 16, SELECT y, CLIENT GETNAME, HELLO 4,
CLIENT SETNAME key, AUTH key, AUTH key key, SCAN y, SCAN 0 COUNT 0, FLUSHDB, CONFIG GET databases, MEMORY USAGE none"""
STEP_S = 10_000
"""Expiry times are this far apart, so that no result depends on how long a test takes."""


class Commands:
    def __init__(self, rng, now_s):
        self._rng = rng
        self._now_s = now_s
        self._steps = rng.sample(range(1000, 100_000), 20_000)

    def pipeline(self):
        """Return some commands that leave no transaction open."""
        rng, count = self._rng, self._rng.randrange(1, 7)
        match rng.randrange(6):
            case 0:
                return [self.one(OTHERS)]
            case 1:
                queued = [self.one(ON_KEYS + ", MULTI, WATCH key, UNWATCH") for _ in range(count - 1)]
                return [["MULTI"], *queued, [rng.choice(["EXEC"] * 5 + ["DISCARD"])]]
            case 2:
                between, *queued = (self.one(ON_KEYS, wrong=0) for _ in range(count))
                return [
                    ["MSET", KEYS[0], 1, KEYS[3], 1],
                    ["WATCH", KEYS[0], KEYS[3]],
                    between,
                    ["MULTI"],
                    *queued,
                    ["EXEC"],
                ]
            case 3:
                shapes = rng.choice([rng.choice(ON_KEYS.split(",")), "SET tagged value, GET tagged"])
                return [self.one(shapes) for _ in range(count)]
        return [self.one(ON_KEYS) for _ in range(count)]

    def one(self, shapes, wrong=0.06):
        rng = self._rng
        name, *words = map(self._word, rng.choice(shapes.split(",")).split())
        if rng.random() < wrong and name not in ("HELLO", "SCAN"):
            words = words[:-1] if rng.random() < 0.5 else [*words, "y"]
        return [rng.choice([name, name, name.lower(), name.title()]), *words]

    def _word(self, kind):
        if kind not in ("s", "ms", "at", "pat"):
            return self._rng.choice(WORDS.get(kind, [kind]))
        if self._rng.random() < 0.2:
            return self._rng.choice(WRONG_TIMES)
        seconds = self._steps.pop() * STEP_S + (self._now_s if "at" in kind else 0)
        return seconds * (1000 if kind in ("ms", "pat") else 1)
