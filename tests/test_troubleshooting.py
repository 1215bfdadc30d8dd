"""docs/troubleshooting.md has an entry for every error, and quotes only messages that the code has."""

import ast
import functools
import re
import socket

import pytest

import shardkv
from shardkv import Client, ShardKVError, TlsError, errors
from shardkv_node.engine import Engine
from tests.worlds.documents import DOCS, ROOT, matches

PAGE = (DOCS / "troubleshooting.md").read_text(encoding="utf-8")
ONLY_BASES = {"ShardKVError", "RequestError", "TryAgain", "RoutingError", "ProtocolError"}
REDIS = "A Redis client gets an error"


def entries():
    """Yield (classes, quoted messages) for each heading. A quote starts an item of a list."""
    for heading, level, text in re.findall(r"(?ms)^(?=#+ ([^\n]*))(#+) (.*?)(?=^##|\Z)", PAGE):
        items = re.findall(r"(?m)^- `([^`]+)`(?: and `([^`]+)`)?", text)
        quotes = [quote for item in items for quote in item if quote]
        if heading == REDIS:
            yield ["RedisError"], quotes
        elif level == "###" or quotes:
            yield heading.split(", "), quotes


@functools.cache
def sources():
    paths = [path for tree in ("shardkv", "node", "router") for path in (ROOT / tree).rglob("*.py")]
    return [path.read_text(encoding="utf-8") for path in paths]


@functools.cache
def strings(source):
    """Return the strings of a module, with `...` for each value in an f-string. Docstrings are left out."""
    found = []
    pending = [ast.parse(source)]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.JoinedStr):
            found.append("".join(part.value if isinstance(part, ast.Constant) else "..." for part in node.values))
        elif isinstance(node, ast.Constant):
            found.append(str(node.value))
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            pending.extend(ast.iter_child_nodes(node))
    return found


def is_message_of(quote, name):
    """Return whether a module that creates this error, directly or by a function of that name, has the message."""
    words = re.findall(r"\w+", quote)
    creators = (source for source in sources() if f"{name}(" in source or f"{name.lower()}(" in source)
    candidates = (source for source in creators if all(word in source for word in words))  # parsing all is slow
    return any(quote in string for source in candidates for string in strings(source))


def test_every_error_has_one_entry():
    kinds = {kind.__name__ for kind in errors.BY_CODE.values()} | {TlsError.__name__, "RedisError", "WritesBlocked"}
    assert sorted(name for names, _ in entries() for name in names) == sorted(kinds - ONLY_BASES)


def test_every_error_can_be_imported_from_shardkv():
    assert [name for names, _ in entries() for name in names if not hasattr(shardkv, name)] == ["RedisError"]


def test_every_quote_is_a_message_of_its_error():
    quoted = [(names, quote) for names, quotes in entries() for quote in quotes]
    assert len(quoted) >= PAGE.count("\n- ")
    assert [quote for names, quote in quoted if not any(is_message_of(quote, name) for name in names)] == []


def test_every_error_has_a_quote():
    unquoted = [
        name for names, quotes in entries() for name in names if not any(is_message_of(each, name) for each in quotes)
    ]
    assert unquoted == []


def assert_is_explained(call):
    with pytest.raises(ShardKVError) as raised:
        call()
    (quotes,) = (quotes for names, quotes in entries() if type(raised.value).__name__ in names)
    assert any(matches(f"... {quote} ...", str(raised.value)) for quote in quotes), str(raised.value)


def test_the_first_mistakes_of_a_user_lead_to_their_entries(tmp_path):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        with Client(f"127.0.0.1:{not_listening.getsockname()[1]}", timeout=0.2) as db:
            assert_is_explained(lambda: db.get("key"))
            assert_is_explained(lambda: db.put("key", {"a": 1}))
            assert_is_explained(lambda: db.put("", "value"))
            assert_is_explained(lambda: db.put("k" * 100_000, "value"))
        assert_is_explained(lambda: db.get("key"))
    with Engine.open(tmp_path, workers=0) as engine:
        engine.put("key", "text")
        assert_is_explained(lambda: engine.incr("key"))
        assert_is_explained(lambda: engine.put("key", "again", if_absent=True))
        assert_is_explained(lambda: Engine.open(tmp_path, workers=0))
