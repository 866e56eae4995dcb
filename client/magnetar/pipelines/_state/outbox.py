"""The outbox: numbers results and keeps them in the state until their target has stored them.

Pure: this module does no I/O.
"""

import json
from collections.abc import Sequence

from magnetar.client._tooling.values import MESSAGE_BYTES_MAX, copied_properties, properties_size
from magnetar.client.message_id import MessageId
from magnetar.pipelines._model.functions import InputRow, StepResult, size_with_key
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.first_results import note_fields
from magnetar.pipelines._state.store import RESULTS, TARGETS, PipelineState
from magnetar.rpc.message_sizes import LARGEST_MESSAGE_BYTES
from magnetar.wire.slots import slot_of

PLACEHOLDER = StateRow(b"")
"""Takes the place of a result that a sink must not get, so that the result numbers have no gap.

It has an empty payload like a deletion, but no message key.
"""


def is_sink(target: str) -> bool:
    """Returns whether a target is a database or data lake. Topic names never contain a colon."""
    return ":" in target


def add_results(state: PipelineState, target: str, results: Sequence[StepResult]) -> None:
    """Adds results to the outbox, giving each the next number of its target.

    Results for a topic are first sorted by slot (key hash), which groups them by shard. A result's number is used as
    its sequence number, and a producer's batch holds consecutive sequence numbers for one shard. Without sorting,
    nearly every result would therefore form its own batch. The order within each key is preserved.
    """
    if not results:
        return
    number = last_number(state, target)
    note_fields(state, target, number + 1, results)
    for result in results if is_sink(target) else sorted(results, key=_slot):
        number += 1
        key = result.key.encode() if isinstance(result.key, str) else result.key
        properties = json.dumps(dict(result.properties)) if result.properties else None
        state.put(RESULTS + target, str(number), StateRow(result.payload, key, result.event_time_us, properties))
    set_last_number(state, target, number)


def last_number(state: PipelineState, target: str) -> int:
    """Returns the number of the last result for a target, or 0 if there has been none."""
    return int(state.get_json(TARGETS, target, 0))


def set_last_number(state: PipelineState, target: str, number: int) -> None:
    state.put(TARGETS, target, StateRow(str(number).encode()))


def results_waiting(state: PipelineState) -> list[str]:
    """Returns the targets that have unconfirmed results."""
    return [space.removeprefix(RESULTS) for space in state.spaces if space.startswith(RESULTS)]


def unconfirmed(state: PipelineState, target: str) -> list[tuple[int, StateRow]]:
    """The results that may not have arrived, in the order of their numbers."""
    return sorted((int(number), row) for number, row in state.rows(RESULTS + target).items())


def confirm(state: PipelineState, target: str, numbers: Sequence[int]) -> None:
    """Removes results from the outbox because the target has stored them."""
    for number in numbers:
        state.put(RESULTS + target, str(number), None)


def withdraw_rows(state: PipelineState, sink: str) -> None:
    """Replaces the unconfirmed results of a sink by placeholders, except its deletions."""
    for number in [number for number, row in state.rows(RESULTS + sink).items() if row.value]:
        state.put(RESULTS + sink, number, PLACEHOLDER)


def dead_letter(row: InputRow, id: MessageId, *, topic: str, subscription: str, reason: str, time: str) -> StepResult:
    """Builds a dead letter: the original row, with the reason in its properties. `time` is ISO 8601 text."""
    properties = copied_properties(
        row.properties, topic=topic, subscription=subscription, id=id, deliveries=1, reason=reason, time=time
    )
    payload = row.payload if row.sent is None else row.sent
    size_bytes = size_with_key(payload, row.key)
    limit = MESSAGE_BYTES_MAX if size_bytes <= MESSAGE_BYTES_MAX else LARGEST_MESSAGE_BYTES
    if size_bytes + properties_size(properties) > limit:
        properties = dict(row.properties)  # Omit the reason, which would make the message too large.
    return StepResult(payload, row.key, row.event_time_us, properties)


def _slot(result: StepResult) -> int:
    if result.key is None:
        return -1
    return slot_of(result.key.encode() if isinstance(result.key, str) else result.key)
