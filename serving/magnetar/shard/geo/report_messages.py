"""Converts reports to and from their protobuf messages."""

from collections.abc import Sequence
from itertools import accumulate, pairwise

from pyroaring import BitMap64

from magnetar.node.rpc import invalid_argument
from magnetar.shard.geo.ack_report import MESSAGES_PER_REPORT, OriginRange, Report, ranges_of
from magnetar.v1 import geo_pb2 as pb
from magnetar.wire.slots import SLOTS

POSITION_MAX = 1 << 63


def report_to_messages(report: Report) -> list[pb.AcknowledgedPositions]:
    messages = []
    for origin_range in sorted({*report.positions, *report.bounds}):
        edges = [edge for edges in ranges_of(report.positions.get(origin_range, BitMap64())) for edge in edges]
        messages.append(
            pb.AcknowledgedPositions(
                origin=origin_range.origin,
                first_slot=origin_range.first_slot,
                last_slot=origin_range.last_slot,
                below=report.bounds.get(origin_range, 0),
                edges=[edge - previous for previous, edge in pairwise([0, *edges])],
            )
        )
    return messages


def report_from_messages(messages: Sequence[pb.AcknowledgedPositions]) -> Report:
    """Raises RpcError(INVALID_ARGUMENT) if the report is malformed or too large."""
    if sum(sum(message.edges[1::2]) for message in messages) > MESSAGES_PER_REPORT:
        raise invalid_argument(f"the report lists too many messages (max=`{MESSAGES_PER_REPORT}`)")
    positions, bounds = dict[OriginRange, BitMap64](), dict[OriginRange, int]()
    for message in messages:
        origin_range = OriginRange(message.origin, message.first_slot, message.last_slot)
        is_in_range = max(message.below, sum(message.edges)) <= POSITION_MAX
        if len(message.edges) % 2 or not is_in_range or not origin_range.first_slot <= origin_range.last_slot < SLOTS:
            raise invalid_argument("the report is malformed: check that both clusters run a supported version")
        if message.below:
            bounds[origin_range] = message.below
        edges = accumulate(message.edges)
        for start, end in zip(edges, edges, strict=True):
            if start < end:
                positions.setdefault(origin_range, BitMap64()).add_range(start, end)
    return Report(positions, bounds)
