"""Which batches of Kafka's producers are new: their sequences as the shard's `ProducerTable` knows them. Pure.

    producer id   b"kafka" and zeros, then Kafka's id as 8 bytes
    epoch         Kafka's epoch
    sequence      epoch << 47 | n; n counts the records since the epoch began, and n mod 2^31 is Kafka's sequence

n is the value nearest to the last one that fits, so Kafka's step from 2^31 - 1 to 0 leaves no gap. Sequences grow with
the epoch, so a batch of a new epoch is never taken for a duplicate. Kafka's clients do not name the batch before, so
`check` links the chain: to the last batch pushed, if this one follows it.

Rules:

1. Only a batch whose offset is known is a duplicate. The table forgets idle producers, and then accepts any sequence:
   that a sequence is lower than the last one does not prove that it is stored.
2. After a batch was refused, later ones are too early until it comes again or a new epoch begins, unless the table
   knows the one before: another owner may have stored the refused one. Clients repeat them in order. Kafka calls them
   out of order; some clients then begin a new epoch, which spoils what they have sent to other partitions.
3. A batch may arrive before an earlier one that the client has sent to the shard's last owner. It is too early, too.
   Soon after this owner took the shard, that is also so for a producer that the table does not know: its first batch
   has sequence 0.
4. A batch is too early for `GAP_S`. Then the client has given up the missing one: the batch is out of order, or
   accepted if the table does not know the producer.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from magnetar.shard.producers.dedup import NO_OFFSET, NO_SEQUENCE, ProducerTable, Verdict

SEQUENCES = 1 << 31
"""Kafka's sequences are 0 to this number, which is 0 again."""

GAP_S = 10.0
"""How long a missing batch may take to come, also from the shard's last owner through the client."""

_EPOCH_SHIFT = 47
_N = (1 << _EPOCH_SHIFT) - 1
_ID_PREFIX = b"kafka\0\0\0"


def table_id(producer_id: int) -> bytes:
    """Kafka's producer id as that of a shard's producer."""
    return _ID_PREFIX + producer_id.to_bytes(8, "big")


class KafkaSequences(NamedTuple):
    """The records of one batch: consecutive sequences, from the first on."""

    epoch: int
    first: int
    records: int


class ChainedBatch(NamedTuple):
    """A batch's place in the chain of its producer, for the batch's header."""

    producer_id: bytes
    previous: int
    last: int
    count: int  # type: ignore[assignment]  # of records; hides tuple.count, which is never called

    @property
    def first_sequence(self) -> int:
        return self.last - self.count + 1


class CheckedBatch(NamedTuple):
    """`offset`: of a duplicate, that of its first record. `too_early`: out of order, until an earlier batch comes."""

    verdict: Verdict
    batch: ChainedBatch
    offset: int = NO_OFFSET
    too_early: bool = False


class ProducerOrder:
    """The batches of one producer that one connection sends to one shard. See the module's rules."""

    __slots__ = ("_gap_since_s", "_refused", "producer_id")

    def __init__(self, producer_id: bytes) -> None:
        self.producer_id = producer_id
        self._refused: KafkaSequences | None = None
        self._gap_since_s: float | None = None

    def refuse(self, sequences: KafkaSequences) -> None:
        """This batch was not given to the log: later ones wait until it comes again."""
        if self._after_refused(sequences) <= 0:
            self._refused, self._gap_since_s = sequences, None

    def check(
        self, table: ProducerTable, opening: int, sequences: KafkaSequences, now_s: float, taken_s: float = -inf
    ) -> CheckedBatch:
        """What to do with a batch that came by this opening. The shard pushes what is appended directly afterwards.

        `taken_s`: when this owner took the shard.
        """
        pushed = table.last_pushed(self.producer_id)
        batch = _chained(self.producer_id, pushed, sequences)
        verdict = table.decide(batch, sequences.epoch, opening)
        if verdict is Verdict.DUPLICATE:
            offset = table.first_offset(self.producer_id, batch.first_sequence, batch.last)
            return CheckedBatch(verdict if offset != NO_OFFSET else Verdict.OUT_OF_ORDER, batch, offset)
        if verdict not in (Verdict.APPEND, Verdict.OUT_OF_ORDER):
            return CheckedBatch(verdict, batch)
        follows = verdict is Verdict.APPEND and pushed != NO_SEQUENCE
        may_be_first = pushed != NO_SEQUENCE or sequences.first == 0 or now_s - taken_s >= GAP_S
        is_ahead = self._after_refused(sequences) > 0 or batch.previous > pushed or not may_be_first
        if not follows and is_ahead and self._may_be_filled(now_s):
            if not may_be_first and self._after_refused(sequences) <= 0:
                self._refused = sequences  # One behind it may have sequence 0 again.
            return CheckedBatch(Verdict.OUT_OF_ORDER, batch, too_early=True)
        if verdict is Verdict.OUT_OF_ORDER:
            return CheckedBatch(verdict, batch)
        self._refused = self._gap_since_s = None
        return CheckedBatch(verdict, batch)

    def _after_refused(self, sequences: KafkaSequences) -> int:
        """How far after the refused batch this one begins: 0 = it is that one, or none of this epoch was refused."""
        refused = self._refused
        if refused is None or refused.epoch != sequences.epoch:
            return 0
        return (sequences.first - refused.first + SEQUENCES // 2) % SEQUENCES - SEQUENCES // 2

    def _may_be_filled(self, now_s: float) -> bool:
        if self._gap_since_s is None:
            self._gap_since_s = now_s
        return now_s - self._gap_since_s < GAP_S


def _chained(producer_id: bytes, pushed: int, sequences: KafkaSequences) -> ChainedBatch:
    """The batch after the last one pushed if it follows that, else after a sequence that the table refuses."""
    epoch, first, records = sequences
    if pushed == NO_SEQUENCE:
        start = epoch << _EPOCH_SHIFT | first
        return ChainedBatch(producer_id, NO_SEQUENCE, start + records - 1, records)
    if pushed >> _EPOCH_SHIFT != epoch:
        start, follows = epoch << _EPOCH_SHIFT | first, first == 0
    else:
        expected = (pushed & _N) + 1
        n = _nearest(expected, first)
        start, follows = epoch << _EPOCH_SHIFT | n, n == expected
    return ChainedBatch(producer_id, pushed if follows else start - 1, start + records - 1, records)


def _nearest(expected: int, sequence: int) -> int:
    """The n nearest to the expected one whose lowest 31 bits are this sequence."""
    ahead = (sequence - expected) % SEQUENCES
    behind = ahead - SEQUENCES
    return expected + (behind if ahead > SEQUENCES // 2 and expected + behind >= 0 else ahead)
