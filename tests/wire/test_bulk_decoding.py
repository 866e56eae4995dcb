"""The fast decoders for backlogs accept only what the general ones accept, and return the same values."""

from array import array
from random import Random

from magnetar.wire import batch
from magnetar.wire.batch import BatchBody, Codec, Columns, MalformedBatch, decode_single, encode_batch, parse_header
from magnetar.wire.columns import decode_properties

SENDER = {"producer_id": bytes(16), "epoch": 0, "previous": -1, "last": 99}
EXTENSIONS = [(batch.SCHEMA_ID, b"\0\1"), (batch.DELIVER_AT, bytes(8)), (batch.FOR_SUBSCRIPTION, b"")]
SPECIAL = [(batch.TOMBSTONES, b"\1"), (batch.CHUNK, bytes(8))]


def random_batch(rng: Random, count: int = 1, *, is_plain: bool = True) -> bytes:
    def column(*values: object) -> list | None:
        return rng.choice([None, [rng.choice(values) for _ in range(count)]])

    payloads = [rng.randbytes(rng.choice([0, 3, 3, 300])) for _ in range(count)]
    return encode_batch(
        Columns(payloads, column(None, b"", b"k", b"k" * 300), column(None, {"a": "é"}), column(None, -5, 0, 7)),
        **SENDER,
        slots=rng.choice([None, array("H", [9] * count)]),
        codec=Codec.NONE if is_plain else rng.choice([Codec.NONE, Codec.LZ4]),
        extensions=rng.sample(EXTENSIONS if is_plain else EXTENSIONS + SPECIAL, rng.randrange(3)),
    )


def damaged(rng: Random, data: bytes) -> bytes:
    at = rng.randrange(min(len(data), 160))
    flipped = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
    return rng.choice([flipped, flipped, flipped, data[:-1], data[:at], data + b"\0"])


def check_single(data: bytes) -> bool:
    try:
        header = parse_header(data, check=False)
    except MalformedBatch:
        return False
    if (single := decode_single(data)) is None:
        return False
    payload, key, properties, time_us, extensions = single
    body = BatchBody(data, header)
    assert ([payload], [key], [time_us]) == (body.payloads, body.keys or [None], body.event_times or [None])
    assert ([properties], body.deleted) == (body.encoded_properties or [b""], None)
    assert extensions == dict(batch.extensions(data, header))
    return True


def test_a_single_message_is_decoded_as_by_the_general_decoder() -> None:
    rng = Random(1)
    for _ in range(200):
        data = random_batch(rng)
        assert check_single(data)
        single = decode_single(data)
        assert [decode_properties(single[2]) if single[2] else None] == (BatchBody(data).properties or [None])
        check_single(random_batch(rng, rng.choice([1, 2]), is_plain=False))
        for _ in range(15):
            check_single(damaged(rng, data))
    assert check_single(encode_batch(Columns([bytes(70_000)]), **SENDER))


def test_a_damaged_batch_among_single_messages_is_noticed() -> None:
    rng = Random(2)
    batches = [random_batch(rng) for _ in range(5)]
    assert batch.decode_singles(batches) == list(map(decode_single, batches))
    for at in range(len(batches[2])):
        flipped = batches[2][:at] + bytes([batches[2][at] ^ 1]) + batches[2][at + 1 :]
        assert at == 3 or batch.decode_singles([*batches[:2], flipped, *batches[3:]]) == [None] * 5  # 3 is reserved.


def test_extensions_are_found_in_bulk_as_one_by_one() -> None:
    rng = Random(3)
    batches = [random_batch(rng, rng.choice([1, 4]), is_plain=False) for _ in range(100)]
    kinds = [dict(batch.extensions(data, parse_header(data))) for data in batches]
    for kind, _ in EXTENSIONS + SPECIAL:
        assert batch.with_extension_among(batches, kind) == [at for at, found in enumerate(kinds) if kind in found]
