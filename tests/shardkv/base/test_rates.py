"""The rate and the time left of long work, and how a command shows them."""

from types import SimpleNamespace

import pytest

from shardkv.base.rates import WINDOW_S, RecentRate, progress_text
from shardkv.cli import progress


def test_a_rate_follows_the_recent_past_and_falls_to_zero_when_the_work_stops():
    rate = RecentRate(0.0)
    assert rate.measure(0.01, 1000) == 0  # too short to tell
    assert [rate.measure(second, 100_000 * second) for second in range(1, 61)][-1] == 100_000
    stalled = [rate.measure(second, 6_000_000) for second in range(61, 61 + int(WINDOW_S))]
    assert stalled == sorted(stalled, reverse=True)
    assert stalled[0] > 0 == stalled[-1]


def test_work_that_starts_over_has_no_negative_rate():
    rate = RecentRate(0.0, 500)
    assert rate.measure(1.0, 0) == 0
    assert rate.measure(2.0, 30) == 30


@pytest.mark.parametrize(
    ("done", "total", "bytes_s", "text"),
    [
        (30e6, 100e6, 5e6, "30.0 MB of 100.0 MB, 70.0 MB left, 5.0 MB/s, 14 s left"),
        (30e6, 100e6, 0, "30.0 MB of 100.0 MB, 70.0 MB left, 0 B/s"),
        (30e6, 0, 5e6, "30.0 MB, 5.0 MB/s"),
        (30e6, 20e6, 5e6, "30.0 MB of 30.0 MB, 0 B left, 5.0 MB/s"),
    ],
)
def test_the_text_has_only_what_is_known(done, total, bytes_s, text):
    assert progress_text(done, total, bytes_s) == text


@pytest.mark.parametrize("quiet", [False, True])
def test_without_a_terminal_a_command_prints_a_line_now_and_then(quiet, monkeypatch, capsys):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    with progress.ByteProgress("Copying", quiet=quiet) as shown:
        for clock.now in range(10):
            shown.show_bytes(clock.now * 1000, 10_000)
        for clock.now in range(10, 15):
            shown.show_bytes(20_000 + (clock.now - 10) * 500, 30_000, label="Verifying", note="shard 2")
    lines = [
        "Copying: 2.0 kB of 10.0 kB, 8.0 kB left, 1.0 kB/s, 8 s left",
        "Verifying: 21.0 kB of 30.0 kB, 9.0 kB left, 500 B/s, 18 s left; shard 2",
    ]
    printed = capsys.readouterr()
    assert (printed.out, printed.err.splitlines()) == ("", [] if quiet else lines)
