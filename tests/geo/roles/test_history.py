"""The checks of `make geo-roles` notice each kind of broken guarantee."""

import pytest
from geo.roles.history import History

VALUES = ["0:0", "0:16"]
"""Two messages with the same key."""


def history_with(
    west: list[str] = VALUES, received: tuple[tuple[int, str], ...] = ((0, "0:0"), (1, "0:16"))
) -> History:
    history = History("stream", stored={"east": VALUES, "west": west})
    history.events["sent"] = history.events["confirmed"] = [(0, value) for value in VALUES]
    history.events["received"], history.events["acknowledged"] = list(received), [(0, "0:0")]
    return history


@pytest.mark.parametrize(
    ("history", "violation"),
    [
        (history_with(["0:0"]), "west lacks confirmed messages"),
        (history_with([*VALUES, "0:1"]), "west has messages that were never sent"),
        (history_with([*VALUES, "0:16"]), "west has messages twice"),
        (history_with(VALUES[::-1]), "west has messages out of order"),
        (history_with(received=((0, "0:0"),)), "the consumer skipped messages"),
        (history_with(received=((0, "0:0"), (1, "0:0"), (1, "0:16"))), "a switch repeated acknowledged messages"),
    ],
)
def test_a_broken_guarantee_is_reported(history: History, violation: str) -> None:
    assert next(history.violations([])).startswith(violation)


def test_only_a_failover_may_repeat_acknowledged_messages() -> None:
    assert not list(history_with().violations([]))
    assert not list(history_with(received=((0, "0:0"), (1, "0:0"), (1, "0:16"))).violations([0]))
