"""A clock that the test sets."""


class Clock[TimeT: (int, float)]:
    """Call it for the time, in the unit of `now`. Each call moves it by `step`, so that order shows."""

    def __init__(self, now: TimeT, step: TimeT) -> None:
        self.now = now
        self._step = step

    def __call__(self) -> TimeT:
        self.now += self._step
        return self.now
