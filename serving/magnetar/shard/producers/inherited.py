"""The producer state that a shard created by a split or merge inherits from its parents.

The child needs this state to detect duplicates: a producer may resend messages that a parent has already stored. A slot
is the 16-bit hash of a message key.

1. A new child shard has stored nothing itself. For each producer it has a list of slot ranges, each with the last
   sequence that ancestors stored in that range and the epoch under which they stored it.
2. For each slot, the child takes the higher of the parent's own last sequence and the sequence that the parent
   inherited. Epochs are not compared: a restarted application resends its old sequences under a newer epoch, so a newer
   epoch does not imply a higher sequence.
3. When a producer opens the child, the response therefore covers all ancestors, however many splits and merges have
   happened. The inherited sequences never change, because all ancestors are sealed.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from magnetar.shard.producers.dedup import NO_SEQUENCE, InheritedSequence, ProducerState
from magnetar.shard.producers.frontier import OriginStep


class ParentProducers(NamedTuple):
    """A parent's slot range and producers. `states` comes from `ProducerTable.states` once all batches are
    persisted."""

    first_slot: int
    last_slot: int
    states: Sequence[ProducerState]
    frontiers: Sequence[OriginStep] = ()
    has_idempotency_keys: bool = False


def child_producers(parents: Iterable[ParentProducers], first_slot: int, last_slot: int) -> list[ProducerState]:
    """Returns the producer states for a child with these slots. `snapshot.encode_within` encodes them for storage."""
    found: dict[bytes, ProducerState] = {}
    for parent in sorted(parents, key=lambda parent: parent.first_slot):
        first, last = max(parent.first_slot, first_slot), min(parent.last_slot, last_slot)
        for state in parent.states:
            stored = tuple(_stored_in(state, first, last))
            if not stored:
                continue
            epoch, last_time_us = state.epoch, state.last_time_us
            if (other := found.get(state.producer_id)) is not None:
                stored = _joined([*other.inherited, *stored])
                epoch, last_time_us = max(epoch, other.epoch), max(last_time_us, other.last_time_us)
            found[state.producer_id] = ProducerState(
                state.producer_id, epoch, NO_SEQUENCE, last_time_us, recent=(), stored_epoch=0, inherited=stored
            )
    return list(found.values())


def _stored_in(state: ProducerState, first: int, last: int) -> Iterator[InheritedSequence]:
    """Yields the sequences that a parent and its ancestors stored in slots `first` to `last`, in slot order."""
    own = state.last_sequence, state.stored_epoch
    for part in state.inherited:
        begin, end = max(part.first_slot, first), min(part.last_slot, last)
        if begin > end or part.last_sequence <= state.last_sequence:
            continue
        if first < begin and state.last_sequence != NO_SEQUENCE:
            yield InheritedSequence(first, begin - 1, *own)
        yield part._replace(first_slot=begin, last_slot=end)
        first = end + 1
    if first <= last and state.last_sequence != NO_SEQUENCE:
        yield InheritedSequence(first, last, *own)


def _joined(parts: Iterable[InheritedSequence]) -> tuple[InheritedSequence, ...]:
    """Merges adjacent ranges that have the same sequence and epoch."""
    joined: list[InheritedSequence] = []
    for part in parts:
        before = joined[-1] if joined else None
        if before is not None and before.last_slot + 1 == part.first_slot and before[2:] == part[2:]:
            joined[-1] = before._replace(last_slot=part.last_slot)
        else:
            joined.append(part)
    return tuple(joined)
