"""Planted bugs with which one host holds all confirmed copies of a message. See `planted.py`."""

from collections.abc import Callable

from magnetar.ledger.placement import ensemble
from magnetar.ledger.second_host import SecondHost


def prefers_speed_to_hosts() -> None:
    crowding = ensemble.crowding_in_slot
    ensemble.crowding_in_slot = lambda *arguments: (crowding(*arguments)[0], 0)  # type: ignore[attr-defined]


def confirms_on_one_host() -> None:
    SecondHost.must_wait = lambda self, entry_id, acks: False  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "slow bookies are avoided at the cost of a host": prefers_speed_to_hosts,
    "one of two hosts confirms alone": confirms_on_one_host,
}
