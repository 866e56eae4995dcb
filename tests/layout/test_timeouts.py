"""A test that takes too long ends."""

import signal


def test_an_alarm_that_an_event_loop_has_swallowed_comes_again() -> None:
    """`tests/conftest.py` sees to it."""
    left_s, again_s = signal.getitimer(signal.ITIMER_REAL)
    assert left_s > 0
    assert again_s > 0
