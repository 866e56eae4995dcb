"""Dead letters: when a queue subscription gives up on a message, and what the dead letter copy contains.

Each copy is published by a dedicated producer whose id is derived from the message and the subscription (see
`Attempt`). Brokers deduplicate by producer id, so if the same attempt is dead-lettered twice, for example after a crash
between copying and acknowledging, the dead letter topic stores it only once.

Pure: this module does no I/O.
"""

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
"""The minimum number of deliveries before a message can become a dead letter without reaching the application.

A harmless message may be prefetched together with a poison message that crashes the consumer. After two such crashes,
the broker delivers the suspect messages one at a time. The harmless message has used up two deliveries by then, and
must still get the third, in which it is alone.
"""

AGAIN_S_MAX = 1800.0
"""The longest delay before a failed dead-letter copy is retried.

The retry must come within an hour. After an hour, the dead letter topic's shard no longer remembers the producer id of
the first copy, and would store a duplicate.
"""

REASON_CHARACTERS_MAX = 500
GROUP_REASONS_MAX = 5

TOPIC = "dead-letter.topic"
SUBSCRIPTION = "dead-letter.subscription"
ID = "dead-letter.id"
DELIVERIES = "dead-letter.deliveries"
REASON = "dead-letter.reason"
TIME = "dead-letter.time"
PROPERTIES = frozenset({TOPIC, SUBSCRIPTION, ID, DELIVERIES, REASON, TIME})
"""The properties that a dead letter has in addition to those of the original message."""

KAFKA_RECORD = "dead-letter.kafka-record"
"""The property that marks a dead letter whose payload is not the original message's value.

This happens if a message in a Kafka record batch cannot be decoded, or is too large to copy. The property holds the
message's index in that record batch. Unlike PROPERTIES, it stays on a republished message, whose payload is still not
the original value.
"""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """The policy that moves a repeatedly failing queue message to a dead letter topic instead of redelivering it.

    Attributes:
        after: The number of deliveries after which the message is moved.
        topic: The dead letter topic. The default is `TOPIC.SUBSCRIPTION.dead`, such as "orders.mailer.dead".
    """

    after: int = 5
    topic: str | None = None

    def __post_init__(self) -> None:
        """Raises InvalidArgument if `after` or `topic` is invalid."""
        if not isinstance(self.after, int) or not 1 <= self.after <= AFTER_MAX:
            raise InvalidArgument(f"a DeadLetter needs after= from 1 to {AFTER_MAX} deliveries (after=`{self.after}`)")
        if self.topic is not None:
            full_topic(self.topic)

    def topic_for(self, topic: str, subscription: str) -> str:
        """The full name of the dead letter topic. Raises InvalidArgument."""
        if self.topic is None and len(topic.rpartition("/")[2]) + len(subscription) + 6 > NAME_LENGTH_MAX:
            raise InvalidArgument(
                "the default name of the dead letter topic would be too long: choose a name with DeadLetter(topic=) "
                f"(topic=`{topic}` subscription=`{subscription}`)"
            )
        dead = full_topic(f"{topic}.{subscription}.dead" if self.topic is None else self.topic)
        if dead == topic:
            raise InvalidArgument(
                f"dead letters would come back to the same consumer: choose another dead letter topic (topic=`{dead}`)"
            )
        return dead


def again_after_s(longest_backoff_s: float, timeout_s: float) -> float:
    """Returns the redelivery delay for a message whose dead letter copy was not stored within the timeout.

    The same delay applies if the copy was stored but the message was not acknowledged afterwards.
    """
    return max(2 * timeout_s, min(longest_backoff_s, AGAIN_S_MAX))


class Attempt(NamedTuple):
    """Identifies one subscription's processing of one message, up to the subscription's next seek.

    Attributes:
        positions: The number of seeks on the shard's cursor.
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
    """Returns the type and text of an exception, or of the first exceptions in an exception group."""
    reasons, waiting = list[str](), [error]
    while waiting and len(reasons) < GROUP_REASONS_MAX:
        if isinstance(first := waiting.pop(), BaseExceptionGroup):
            waiting += reversed(first.exceptions)
        else:
            reasons.append(_type_and_text(first))
    return "; ".join(reasons)


def _type_and_text(error: BaseException) -> str:
    try:
        text = str(error)
    except Exception:  # The exception's own `__str__` failed. The message must still be handled.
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
    """Returns the properties of the dead letter copy. `time` is when the copy is made, as ISO 8601 text."""
    # An exception may quote text that cannot be encoded.
    shown = reason[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
    added = {TOPIC: topic, SUBSCRIPTION: subscription, ID: str(id), DELIVERIES: str(deliveries), TIME: time}
    return {**properties, **added, REASON: shown}
