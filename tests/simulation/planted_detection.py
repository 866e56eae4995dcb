"""Planted bugs in failure detection. See `planted.py`."""

from collections.abc import Callable

from magnetar.placement.detection import fitness
from magnetar.placement.detection.detector import Detector
from magnetar.placement.detection.fitness import Fitness


def needs_no_witness() -> None:
    Detector.verdict = lambda self, session, witnessed, brokers, now_s: self.suspicion(session, now_s)


def asks_no_peer() -> None:
    Fitness._has_better_peer = lambda self, check: True


def returns_at_once() -> None:
    fitness.STABLE_S = 0.01


PLANTS: dict[str, Callable[[], None]] = {
    "detector needs no witness": needs_no_witness,
    "broker withdraws without asking a peer": asks_no_peer,
    "unfit broker returns at once": returns_at_once,
}
