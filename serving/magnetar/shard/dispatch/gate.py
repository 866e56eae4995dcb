"""Applies a subscription's pause and limits to the deliveries of one shard.

A dispatcher has a gate only while its subscription is paused or limited. The rate is shared with the other shards, so
the gate cannot earn tokens by itself. It asks for them when a consumer is ready for a message, and keeps only a few.

Pure: this module does no I/O.
"""

from collections.abc import Callable


class Gate:
    """Decides how many messages the shard may deliver now.

    Args:
        on_tokens: Called when the gate wants tokens, or has got some back that it may not need.

    Attributes:
        places: How many deliveries the shard may have outstanding, or None for any number.
        portion: The most tokens to hold at a time, or 0 if the rate is not limited.
        tokens: How many messages the rate allows now. It is negative after a batch that could not be divided.
        is_fair: Whether the queue serves its keys in rotation. The dispatcher applies this and `per_key` itself.
        per_key: How many deliveries of one key may be outstanding, or 0 for any number.
        wanted: How many tokens the gate is waiting for.
    """

    __slots__ = ("_last_used", "_on_tokens", "is_fair", "is_paused", "per_key", "places", "portion", "tokens", "wanted")

    def __init__(self, on_tokens: Callable[[], None]) -> None:
        self.is_paused = self.is_fair = False
        self.per_key = 0
        self.places: int | None = None
        self.portion = self.tokens = self.wanted = 0
        self._last_used = 0
        self._on_tokens = on_tokens

    @property
    def is_limiting(self) -> bool:
        """Whether the rate or the concurrency is limited."""
        return self.places is not None or self.portion > 0

    def set_portion(self, portion: int) -> None:
        if portion != self.portion:
            self.portion, self.wanted = portion, 0
            self.tokens = min(self.tokens, portion) if portion else 0

    def room(self, outstanding: int, messages_max: int) -> int:
        """Returns an upper bound on the messages that `allow` lets pass."""
        if self.is_paused or self.wanted:
            return 0
        return messages_max if self.places is None else max(0, min(messages_max, self.places - outstanding))

    def allow(self, messages: int, *, divides: bool = True) -> int:
        """Returns how many of these messages the rate allows now. If it allows none, the gate starts waiting."""
        if not self.portion or not messages:
            return messages
        if self.tokens > 0:
            return min(messages, self.tokens) if divides else messages
        # Asking for little more than was used keeps the tokens from piling up in shards with slow consumers.
        self.wanted = min(self.portion, max(messages - self.tokens, 2 * self._last_used))
        self._on_tokens()
        return 0

    def spend(self, messages: int) -> None:
        if self.portion:
            self.tokens -= messages
            self._last_used += messages

    def grant(self, tokens: int) -> None:
        if self.portion:
            self.tokens += tokens
            self.wanted = self._last_used = 0

    def refund(self, messages: int) -> None:
        """Restores the tokens of delivered messages that no application has received."""
        if self.portion and messages:
            self.tokens, self.wanted = max(self.tokens, min(self.tokens + messages, self.portion)), 0
            self._on_tokens()

    def give_up(self) -> int:
        """Removes and returns the unused tokens."""
        unused = max(0, self.tokens)
        self.tokens -= unused
        return unused
