"""An outbox of a Consume stream that records its callbacks and frames."""

from magnetar.native.outbox import Outbox
from magnetar.v1 import broker_pb2


class RecordedOutbox:
    def __init__(self) -> None:
        self.capacity: list[bool] = []
        self.items = 0
        self.outbox = Outbox(self._count_item, self.capacity.append)

    def _count_item(self) -> None:
        self.items += 1

    def frames(self) -> list[broker_pb2.ConsumeResponse]:
        frames = []
        while (frame := self.outbox.next_frame()) is not None:
            frames.append(broker_pb2.ConsumeResponse.FromString(frame[0]))
            self.outbox.written(frame[1])
        return frames
