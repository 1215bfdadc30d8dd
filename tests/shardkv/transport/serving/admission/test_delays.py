"""A frame counts as late only when the sender's clock and the silence before it agree."""

from shardkv.transport.serving.admission.load_limits import CLOCK_ACCEPTED_AFTER_S, USUAL_MS, StaleFrameCheck

HOUR_MS = 3_600_000


class Connection:
    """Frames sent by a clock that is `ahead_ms` of ours."""

    def __init__(self, ahead_ms: int = 0) -> None:
        self.ahead_ms = ahead_ms
        self._stale_frames = StaleFrameCheck(0.0)

    def late_ms(self, sent_s: float, read_s: float) -> int:
        return self._stale_frames.late_ms(int(sent_s * 1000) + self.ahead_ms, int(read_s * 1000), read_s)


def test_the_distance_of_two_clocks_is_no_delay() -> None:
    for ahead_ms in (-HOUR_MS, 0, HOUR_MS):
        connection = Connection(ahead_ms)
        assert [connection.late_ms(at, at + 0.001) for at in (1, 2, 3, 100)] == [0, 0, 0, 0]


def test_frames_that_lay_unread_are_as_late_as_they_are() -> None:
    connection = Connection()
    assert connection.late_ms(1, 1) == 0
    assert [connection.late_ms(sent, 9) for sent in (2, 5, 8)] == [7000, 4000, 1000]
    assert connection.late_ms(9, 9) == 0


def test_a_little_more_time_on_the_way_is_usual() -> None:
    connection = Connection()
    connection.late_ms(1, 1)
    assert connection.late_ms(5, 5 + USUAL_MS / 1000) == 0
    assert connection.late_ms(8, 8 + 2 * USUAL_MS / 1000) > 0


def test_a_clock_set_back_delays_nothing_while_frames_keep_coming() -> None:
    connection = Connection()
    connection.late_ms(1, 1)
    connection.ahead_ms = -HOUR_MS
    assert [connection.late_ms(at, at) for at in (1.01, 1.02, 5)] == [0, 0, 0]


def test_a_clock_set_back_during_a_silence_is_believed_before_long() -> None:
    connection = Connection()
    connection.late_ms(1, 1)
    connection.ahead_ms = -HOUR_MS
    assert connection.late_ms(11, 11) == 10_000
    assert connection.late_ms(11 + CLOCK_ACCEPTED_AFTER_S, 11 + CLOCK_ACCEPTED_AFTER_S) == 0
    assert connection.late_ms(50, 50) == 0


def test_a_clock_set_forward_is_followed_at_once() -> None:
    connection = Connection()
    connection.late_ms(1, 1)
    connection.ahead_ms = HOUR_MS
    assert connection.late_ms(2, 2) == 0
    assert connection.late_ms(3, 7) == 4000


def test_a_second_pause_is_not_taken_for_a_clock_that_was_set_back() -> None:
    stale_frames = StaleFrameCheck(0.0)
    stale_frames.late_ms(1000, 1000, 1.0)
    assert stale_frames.late_ms(2000, 3000, 3.0) == 1000
    stale_frames.on_time_at = 4.0  # as a connection notes a frame that is on time
    assert stale_frames.late_ms(5000, 6000, 6.0) == 1000
