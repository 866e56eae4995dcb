"""Planted bugs in automatic balancing. See `planted.py`."""

from __future__ import annotations

from collections.abc import Callable

from magnetar.repair.balancing.balancer import Conditions
from magnetar.repair.balancing.expiry import Expiry


def ignores_retention() -> None:
    Expiry.is_lasting = lambda self, record: True  # type: ignore[method-assign]


def undoes_an_operators_moves() -> None:
    Conditions._is_respected = lambda self, one: False  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "balancer ignores retention": ignores_retention,
    "balancer undoes the moves of an operator": undoes_an_operators_moves,
}
