"""The admin API for the offsets of Kafka consumer groups."""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime

from magnetar.client._core.names import full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument
from magnetar.client.positions import Edge, start_position
from magnetar.v1 import group_offsets_pb2 as pb

_OFFSET_MAX = (1 << 63) - 1
_PARTITION_MAX = (1 << 31) - 1


@dataclass(frozen=True, slots=True)
class OffsetChange:
    """The reset of a Kafka consumer group's offset in one partition.

    Attributes:
        before: The committed offset, or None if the group has none in this partition.
        after: The offset at which the group resumes.
        start_offset: The first offset that the partition stores.
        end_offset: The offset of the partition's next message.
    """

    partition: int
    before: int | None
    after: int
    start_offset: int = 0
    end_offset: int = 0


class GroupOffsetCalls(AdminCalls):
    async def reset_offsets(
        self,
        topic: str,
        group: str,
        to: Edge | datetime | int | None = None,
        *,
        shift: int | None = None,
        partitions: Iterable[int] | None = None,
        plan: Sequence[OffsetChange] | None = None,
        dry_run: bool = False,
    ) -> tuple[OffsetChange, ...]:
        """Changes the committed offsets of a Kafka consumer group that has no members.

        Pass exactly one of `to`, `shift` and `plan`. A target outside a partition becomes its nearest end.

        Args:
            topic: The topic name.
            group: The id of the group.
            to: EARLIEST, LATEST, an offset, or a time. A time selects the first message with that Kafka timestamp or a
                later one, or else the end.
            shift: Moves the offsets forwards by this number, or backwards if it is negative.
            partitions: The partitions that `to` or `shift` applies to. The default is all.
            plan: The result of a dry run, which is applied exactly or not at all.
            dry_run: If true, nothing is changed.

        Returns:
            The change in each partition. All changes are durable.

        Raises:
            SubscriptionNotFound: The group has no offset in the topic.
            OperationRefused: The group has members, or has committed since the plan was made.
            NotPrimary: The group is replicated, and this cluster is the standby.
        """
        if [to, shift, plan].count(None) != 2:
            raise InvalidArgument("select the new offsets with exactly one of to, shift and plan")
        request = pb.ResetGroupOffsetsRequest(topic=full_topic(topic), subscription=group, dry_run=True)
        if partitions is not None:
            request.partitions.extend(_checked("a partition", one, 0, _PARTITION_MAX) for one in partitions)
            if not request.partitions:
                raise InvalidArgument("partitions is empty: name at least one, or pass None for all")
        if plan is None:
            _set_target(request, to, shift)
            planned = _changes(await self._call("ResetGroupOffsets", request, pb.ResetGroupOffsetsResponse))
            return planned if dry_run else await self.reset_offsets(topic, group, plan=planned)
        try:
            request.plan.extend(pb.OffsetChange(**asdict(one)) for one in plan)
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"plan must be the result of a dry run (cause=`{error}`)") from None
        request.dry_run = dry_run
        return _changes(await self._call("ResetGroupOffsets", request, pb.ResetGroupOffsetsResponse))


def _set_target(request: pb.ResetGroupOffsetsRequest, to: Edge | datetime | int | None, shift: int | None) -> None:
    if shift is not None:
        request.shift = _checked("shift", shift, -_OFFSET_MAX, _OFFSET_MAX)
    elif isinstance(to, Edge | datetime):
        request.position.CopyFrom(start_position(to))
    elif isinstance(to, int):
        request.position.offset = _checked("an offset", to, 0, _OFFSET_MAX)
    else:
        raise InvalidArgument(f"to must be EARLIEST, LATEST, an offset or a datetime (type=`{type(to).__name__}`)")


def _checked(name: str, number: int, lowest: int, highest: int) -> int:
    if type(number) is not int or not lowest <= number <= highest:
        raise InvalidArgument(f"{name} must be an integer from {lowest} to {highest} (value=`{number!r}`)")
    return number


def _changes(response: pb.ResetGroupOffsetsResponse) -> tuple[OffsetChange, ...]:
    return tuple(
        OffsetChange(
            one.partition, one.before if one.HasField("before") else None, one.after, one.start_offset, one.end_offset
        )
        for one in response.changes
    )
