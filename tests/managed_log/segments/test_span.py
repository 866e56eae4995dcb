"""A span has the same entries as the ledger entries from which it was parsed."""

from random import Random

import pytest

from magnetar.managed_log.segments import span as spans
from magnetar.managed_log.segments.gaps import gaps_in, stored_entries
from magnetar.managed_log.segments.span import Span
from magnetar.wire import envelope
from magnetar.wire.batch import Columns, encode_batch
from magnetar.wire.entry import EntryBatch, MalformedEntry, encode_compacted, encode_entry, encode_lost, peek_entry
from magnetar.wire.tags import TAG_BYTES


def a_batch(count, size=10):
    return encode_batch(Columns([bytes(size)] * count), producer_id=bytes(16), epoch=0, previous=-1, last=count - 1)


def random_entry(rng, offset):
    counts = rng.choices([1, 1, 1, 3, 20], k=rng.choice([1, 1, 4]))
    batches = [(a_batch(count, rng.choice([10] * 9 + [70_000 // count])), b"", count) for count in counts]
    match rng.randrange(12):
        case 0:
            return encode_lost(offset, offset + rng.randrange(3), offset)
        case 1:
            return encode_entry(offset, offset, batches, [rng.choice([b"", b"t" * TAG_BYTES]) for _ in batches])
        case 2:
            return encode_entry(offset, offset, [*batches, (a_batch(3), b"\5", 2)])
        case 3:
            kept = [EntryBatch(offset + 2, 3, a_batch(3), present=b"\2"), EntryBatch(offset + 5, 1, a_batch(1))]
            return encode_compacted(offset, offset + rng.choice([6, 9]), offset, [(one, offset) for one in kept])
    return encode_entry(offset, offset, batches)


def described(entries):
    return [
        (type(one), one.first_offset, one.end_offset, one.publish_time_us, list(one.batches), getattr(one, "tags", ()))
        for one in entries
    ]


def parsed(payloads):
    return Span.parse([envelope.encode(1, number, number - 1, 0, payload) for number, payload in enumerate(payloads)])


@pytest.mark.parametrize("seed", range(10))
def test_a_span_has_the_entries_that_it_was_parsed_from(seed, monkeypatch):
    monkeypatch.setattr(spans, "SLICE_BYTES_MAX", 500)
    rng, payloads, offset = Random(seed), [], 100
    for _ in range(40):
        payloads.append(random_entry(rng, offset))
        offset = peek_entry(payloads[-1]).end_offset
    entries = [one for payload in payloads for one in stored_entries(payload) if one.first_offset < one.end_offset]
    span = parsed(payloads)
    assert described(span) == described(entries) == described(Span.of(entries))
    assert (len(span), span.gaps()) == (len(entries), gaps_in(entries))
    assert described([span[0], span[3], span[-1]]) == described([entries[0], entries[3], entries[-1]])
    for at, entry in enumerate(entries):
        assert described(span.part(entry.end_offset - 1, 1))[0] == described([entry])[0]
        assert described(span.part(entry.first_offset)) == described(entries[at:])
    assert not span.part(offset)
    assert [row for rows in span.slices(2) for row in rows] == list(range(2, len(span.batches)))
    for rows in (rows for rows in span.slices() if len(rows) > 1):
        batches = list(map(span.batch, rows))
        assert sum(len(one.batch) for one in batches) <= 500
        assert all(one.batch and one.count < 20 and not one.selection and not one.present for one in batches)


def test_entries_that_skip_an_offset_are_refused():
    first = encode_entry(0, 7, [(a_batch(1), b"", 1)])
    for second in (encode_entry(2, 7, [(a_batch(1), b"", 1)]), encode_lost(2, 3, 7)):
        with pytest.raises(MalformedEntry):
            parsed([first, second])


def test_no_change_to_the_header_of_an_entry_moves_a_message():
    payloads = [encode_entry(offset, 7, [(a_batch(2), b"", 2)] * 2) for offset in (0, 4, 8)]
    for at in (*range(16), *range(24, 40)):  # The publish time lies between these.
        changed = payloads[1][:at] + bytes([payloads[1][at] ^ 1]) + payloads[1][at + 1 :]
        with pytest.raises(MalformedEntry):
            parsed([payloads[0], changed, payloads[2]])
