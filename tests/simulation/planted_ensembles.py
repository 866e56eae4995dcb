"""Planted bugs with which brokers move their ledgers too often, or not at all. See `planted.py`."""

from collections.abc import Callable
from typing import Any

from magnetar.ledger.ensembles.current import CurrentEnsembles
from magnetar.ledger.writer_task import WriterTask


def counts_on_a_silent_bookie() -> None:
    draw = CurrentEnsembles._draw

    def planted(self: CurrentEnsembles, *arguments: Any) -> tuple[str, ...]:
        silent, self.conditions.silent = self.conditions.silent, set()
        members = draw(self, *arguments)
        self.conditions.silent = silent
        return members

    CurrentEnsembles._draw = planted  # type: ignore[method-assign]


def ignores_a_move() -> None:
    WriterTask.ask_to_roll = lambda self, reason: None  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "move to a bookie that does not respond": counts_on_a_silent_bookie,
    "move that the writer ignores": ignores_a_move,
}
