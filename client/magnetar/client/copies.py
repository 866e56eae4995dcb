"""The functions that stored pickles of messages name, if 0.6.0 or an earlier release wrote them."""

from magnetar.client.message import unpickled, unpickled_one

__all__ = ["unpickled", "unpickled_one"]
