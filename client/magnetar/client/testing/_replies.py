"""Records the replies to the messages that a test has built."""

from collections.abc import Mapping
from typing import Any

from magnetar.client._fetcher.built_messages import BuiltSource
from magnetar.client._requests.values import encoded_reply
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import Message, Replier


class RecordingSource(BuiltSource):
    """The source of one built message, and its `Replier`. It refuses the same values as a connected client."""

    def __init__(self, topic: str) -> None:
        super().__init__(topic)
        self.values: list[Any] = []

    @property
    def replier(self) -> Replier:
        return self

    def reply(self, request: Message, value: object) -> None:
        encoded_reply(value)
        self.values.append(value)

    async def areply(self, request: Message, value: object) -> None:
        self.reply(request, value)

    async def report_failure(self, topic: str, subscription: str, properties: Mapping[str, str], reason: str) -> None:
        """Does nothing, because no caller waits."""


def replies(message: Message[Any]) -> list[Any]:
    """Returns the values with which a handler has replied to a message from `testing.message`, in order.

    Raises:
        InvalidArgument: A consumer has received the message, so its replies went to the cluster.
    """
    source = message._batch.source
    if not isinstance(source, RecordingSource):
        raise InvalidArgument("replies() takes a message from testing.message(): use request() with a cluster")
    return list(source.values)
