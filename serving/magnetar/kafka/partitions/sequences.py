"""Deduplicates the batches of Kafka producers by mapping their sequence numbers to the shard's `ProducerTable`.

- The producer id is b"kafka" padded with zeros, followed by Kafka's producer id as 8 bytes.
- The epoch is Kafka's producer epoch.
- The sequence is epoch << 47 | n, where n counts the records since the epoch began and n mod 2^31 is Kafka's sequence
  number.

Many values of n have the same remainder. The value nearest to the previous n is chosen, so Kafka's wraparound from
2^31 - 1 to 0 leaves no gap. Sequences grow with the epoch, so a batch of a new epoch is never mistaken for a duplicate.
The table expects each batch to name the last sequence of the previous batch, which Kafka clients do not send. `check`
fills in that value: if the sequence numbers are consecutive, it names the last batch that was passed to the log.

Rules:

1. A batch is a duplicate only if the table knows the offset at which it was stored. A sequence below the producer's
   last sequence is not enough proof. The table forgets idle producers and then accepts any sequence from them, so
   batches with lower sequences may never have been stored.
2. After a batch is rejected, later batches are "too early" until the rejected batch is resent or a new epoch begins.
   The exception is a batch that directly follows the producer's last batch in the table: another owner of the shard may
   have stored the rejected batch in the meantime. Batches that are too early get a retriable error, and clients resend
   them in order. Apache Kafka reports them as out of order, but some clients then begin a new epoch, which invalidates
   the batches that they have sent to other partitions.
3. A batch may arrive before an earlier batch that the client sent to the shard's previous owner. Such a batch is also
   too early. This case is also assumed shortly after a takeover, if the table does not know the producer and the
   batch's sequence is not 0. Producers start at 0, so an earlier batch must exist.
4. A batch counts as too early for `GAP_S`. After that, the client is assumed to have given up on the missing batch. The
   later batch is then out of order, or is accepted if the table does not know the producer.

Pure: this module does no I/O.
"""

from math import inf
from typing import NamedTuple

from magnetar.shard.producers.dedup import KAFKA_ID_PREFIX, NO_OFFSET, NO_SEQUENCE, ProducerTable, Verdict

SEQUENCES = 1 << 31
"""Kafka's sequence numbers start at 0 and wrap around to 0 at this value."""

GAP_S = 10.0
"""How long to wait for a missing batch, including a batch that the client first sent to the previous owner."""

_EPOCH_SHIFT = 47
_N = (1 << _EPOCH_SHIFT) - 1


def table_id(producer_id: int) -> bytes:
    """Converts a Kafka producer id to the id that the shard's producer table uses."""
    return KAFKA_ID_PREFIX + producer_id.to_bytes(8, "big")


def kafka_producer_id(in_table: bytes) -> int | None:
    """Reverses `table_id`. Returns None for the id of any other kind of producer."""
    return int.from_bytes(in_table[len(KAFKA_ID_PREFIX) :], "big") if in_table.startswith(KAFKA_ID_PREFIX) else None


class KafkaSequences(NamedTuple):
    """The consecutive sequence numbers of the records in one batch, starting at `first`."""

    epoch: int
    first: int
    records: int


class ChainedBatch(NamedTuple):
    """The producer id and sequences for a batch's stored header, including the previous batch's last sequence."""

    producer_id: bytes
    previous: int
    last: int
    count: int  # type: ignore[assignment]  # of records; hides tuple.count, which is never called

    @property
    def first_sequence(self) -> int:
        return self.last - self.count + 1


class CheckedBatch(NamedTuple):
    """The result of checking a batch's sequence numbers.

    Attributes:
        offset: For a duplicate, the offset of its first record.
        too_early: Whether the batch is out of order only until an earlier batch arrives.
    """

    verdict: Verdict
    batch: ChainedBatch
    offset: int = NO_OFFSET
    too_early: bool = False


class ProducerOrder:
    """Applies the module docstring's rules to the batches that one connection sends to one shard for one producer."""

    __slots__ = ("_gap_since_s", "_refused", "producer_id")

    def __init__(self, producer_id: bytes) -> None:
        self.producer_id = producer_id
        self._refused: KafkaSequences | None = None
        self._gap_since_s: float | None = None

    def refuse(self, sequences: KafkaSequences) -> None:
        """Records that this batch was not passed to the log. Later batches are too early until it is resent."""
        if self._after_refused(sequences) <= 0:
            self._refused, self._gap_since_s = sequences, None

    def check(
        self, table: ProducerTable, opening: int, sequences: KafkaSequences, now_s: float, taken_s: float = -inf
    ) -> CheckedBatch:
        """Decides what to do with a batch from the producer that is registered with the shard as `opening`.

        If the verdict is APPEND, the shard must push the batch immediately afterwards. `taken_s` is the time at which
        this broker took over the shard.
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
                # Remember this batch. Otherwise a later batch whose sequence wraps around to 0 would be accepted as the
                # producer's first.
                self._refused = sequences
            return CheckedBatch(Verdict.OUT_OF_ORDER, batch, too_early=True)
        if verdict is Verdict.OUT_OF_ORDER:
            return CheckedBatch(verdict, batch)
        self._refused = self._gap_since_s = None
        return CheckedBatch(verdict, batch)

    def _after_refused(self, sequences: KafkaSequences) -> int:
        """Returns how many sequence numbers after the rejected batch this batch begins.

        Returns 0 for the rejected batch itself, or if no batch of this epoch was rejected.
        """
        refused = self._refused
        if refused is None or refused.epoch != sequences.epoch:
            return 0
        return (sequences.first - refused.first + SEQUENCES // 2) % SEQUENCES - SEQUENCES // 2

    def _may_be_filled(self, now_s: float) -> bool:
        if self._gap_since_s is None:
            self._gap_since_s = now_s
        return now_s - self._gap_since_s < GAP_S


def _chained(producer_id: bytes, pushed: int, sequences: KafkaSequences) -> ChainedBatch:
    """Converts Kafka's sequence numbers to the sequences of the producer table.

    `pushed` is the last sequence that was passed to the log. If the batch directly follows it, the result names
    `pushed` as the previous sequence. Otherwise it names a previous sequence that the table rejects.
    """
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
    """Returns the n nearest to `expected` whose lowest 31 bits equal `sequence`."""
    ahead = (sequence - expected) % SEQUENCES
    behind = ahead - SEQUENCES
    return expected + (behind if ahead > SEQUENCES // 2 and expected + behind >= 0 else ahead)
