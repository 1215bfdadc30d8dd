"""What peers can make a server log."""

from shardkv.transport import refusal_log
from shardkv.transport.refusal_log import RefusalLog


def test_each_kind_is_logged_once_a_second_with_its_text_quoted_and_cut(caplog, monkeypatch):
    refusals = RefusalLog()
    for tick in range(200):
        monkeypatch.setattr(refusal_log, "monotonic", lambda now=tick / 100: now)
        refusals.add("closed", "192.0.2.1", peer="x\x1b[2J\nforged" + "x" * 10_000)
    refusals.add("other", "")
    first, second, other = caplog.messages
    assert first.startswith(r"closed peer='x\x1b[2J\nforgedxxx") and len(first) < 300
    assert second.endswith("host=192.0.2.1 total=101")
    assert other == "other host=local total=1"
