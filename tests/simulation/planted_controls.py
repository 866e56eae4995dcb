"""Planted bugs in the pauses and limits of subscriptions. See `planted.py`."""

from collections.abc import Callable

from magnetar.broker.geo import subscription_plan
from magnetar.shard.dispatch import by_slot
from magnetar.shard.dispatch.by_slot import SlotDispatch
from magnetar.shard.dispatch.gate import Gate


def gate_ignores_a_pause() -> None:
    Gate.room = lambda self, outstanding, messages_max: 0 if self.wanted else messages_max  # type: ignore[method-assign]


def standby_ignores_a_pause() -> None:
    subscription_plan._with_controls_of = lambda record, theirs: record
    subscription_plan._has_same_effect = lambda one, other, now_us: True


def key_keeps_its_turn() -> None:
    by_slot.TURN_MESSAGES = 1_000


def limit_per_key_is_ignored() -> None:
    set_fair = SlotDispatch.set_fair
    SlotDispatch.set_fair = lambda self, is_fair, per_key: set_fair(self, is_fair, 0)  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "gate that ignores a pause": gate_ignores_a_pause,
    "standby that ignores a pause": standby_ignores_a_pause,
    "key that keeps its turn": key_keeps_its_turn,
    "limit per key that is ignored": limit_per_key_is_ignored,
}
