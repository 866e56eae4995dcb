"""Messages that a queue subscription gives up: after which attempt, and how their copies look. Pure.

A copy is published by a producer of its own, whose id follows from the attempt. So an attempt that is given up twice,
as after a crash between copying and acknowledging, is stored once in the dead letter topic.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

from magnetar.client._core.names import full_topic
from magnetar.client.errors import InvalidArgument
from magnetar.client.message_id import MessageId
from magnetar.wire.batch import PRODUCER_ID_SIZE
from magnetar.wire.names import NAME_LENGTH_MAX

AFTER_MAX = 1000

UNSEEN_AFTER_MIN = 3
"""Deliveries before which a message always goes to the user. What was prefetched beside a message that kills its
consumers is lost twice with it, and then tried alone."""

AGAIN_S_MAX = 1800.0
"""A copy that is repeated after an hour is stored twice: the shard has forgotten the first one."""

REASON_CHARACTERS_MAX = 500

TOPIC = "dead-letter.topic"
SUBSCRIPTION = "dead-letter.subscription"
ID = "dead-letter.id"
DELIVERIES = "dead-letter.deliveries"
REASON = "dead-letter.reason"
TIME = "dead-letter.time"
PROPERTIES = frozenset({TOPIC, SUBSCRIPTION, ID, DELIVERIES, REASON, TIME})
"""Properties that a copy has beside those of the message."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """When a message of a queue that keeps failing goes to a dead letter topic instead of coming again.

    after   the number of deliveries after which it does
    topic   None: the names of topic and subscription with ".dead", such as "orders.mailer.dead"
    """

    after: int = 5
    topic: str | None = None

    def __post_init__(self) -> None:
        """Raises InvalidArgument."""
        if not isinstance(self.after, int) or not 1 <= self.after <= AFTER_MAX:
            raise InvalidArgument(f"a DeadLetter needs after= from 1 to {AFTER_MAX} deliveries: after=`{self.after}`")
        if self.topic is not None:
            full_topic(self.topic)

    def topic_for(self, topic: str, subscription: str) -> str:
        """The full name of the dead letter topic. Raises InvalidArgument."""
        if self.topic is None and len(topic.rpartition("/")[2]) + len(subscription) + 6 > NAME_LENGTH_MAX:
            raise InvalidArgument(
                f"the names are too long for a dead letter topic beside them: name it with DeadLetter(topic=): "
                f"topic=`{topic}` subscription=`{subscription}`"
            )
        dead = full_topic(f"{topic}.{subscription}.dead" if self.topic is None else self.topic)
        if dead == topic:
            raise InvalidArgument(f"dead letters would come back to the same consumer: name another topic: `{dead}`")
        return dead


def again_after_s(longest_backoff_s: float, timeout_s: float) -> float:
    """When a message comes again whose copy was not stored within the timeout, or not acknowledged after it was."""
    return max(2 * timeout_s, min(longest_backoff_s, AGAIN_S_MAX))


class Attempt(NamedTuple):
    """What one subscription tried with one message, up to its next seek.

    positions   how often the shard's cursor was sought
    """

    subscription_id: int
    positions: int
    shard: int
    offset: int

    @property
    def producer_id(self) -> bytes:
        """The id of the producer that publishes the copy."""
        return blake2b(
            ":".join(map(str, self)).encode(), digest_size=PRODUCER_ID_SIZE, person=b"magnetar-dead"
        ).digest()


def reason_of(error: BaseException) -> str:
    """Type and text of an exception."""
    try:
        text = str(error)
    except Exception:  # Its own code fails. The message has to go on.
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def copied_properties(
    properties: Mapping[str, str],
    *,
    topic: str,
    subscription: str,
    id: MessageId,
    deliveries: int,
    reason: str,
    time: str,
) -> dict[str, str]:
    """The properties of the copy. `time`: when it is made, as ISO 8601 text."""
    # An exception may quote text that cannot be encoded.
    shown = reason[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
    added = {TOPIC: topic, SUBSCRIPTION: subscription, ID: str(id), DELIVERIES: str(deliveries), TIME: time}
    return {**properties, **added, REASON: shown}
