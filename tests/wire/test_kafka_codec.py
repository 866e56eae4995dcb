"""Kafka's messages: every one of each version, compared with what another library reads."""

import random
import uuid
import warnings
from typing import Any

import pytest

from magnetar.wire.kafka.codec import (
    ITEMS_MAX,
    MalformedMessage,
    decode_request,
    decode_response,
    encode_request,
    encode_response,
)
from magnetar.wire.kafka.fields import Field
from magnetar.wire.kafka.tables import MESSAGES

PRODUCE, FETCH, METADATA, CREATE_TOPICS, SASL_AUTHENTICATE = 0, 1, 3, 19, 36
UNKNOWN_TO_OTHERS = {28, 38, 39, 40, 41, 64, 68, 69, 76}
"""The APIs that kafka-python does not have, and TxnOffsetCommit, in which it names a field differently."""
VERSIONS = [(key, version) for key, api in MESSAGES.items() for version in range(api.lowest, api.highest + 1)]


def a_value(field: Field, version: int, rng: random.Random) -> Any:
    if field.nullable_from <= version and rng.random() < 0.2:
        return None
    kind = field.type
    if field.name == "error_code":
        return 0  # With another one, what follows may have the format of another version.
    if kind.startswith("[]"):
        sizes = (0, 1, 2) if kind == "[]struct" else (0, 1, 130)
        element = field._replace(type=kind[2:], nullable_from=version + 1)
        return [a_value(element, version, rng) for _ in range(rng.choice(sizes))]
    if kind == "struct":
        return a_message(field.fields, version, rng)
    texts = {"string": "h\u00e9" * rng.randrange(90), "bytes": b"\0\xff" * rng.randrange(90), "uuid": rng.randbytes(16)}
    if kind in texts:
        return texts[kind]
    return {"records": None, "bool": rng.random() < 0.5}.get(kind, rng.randrange(128))


def a_message(fields: tuple[Field, ...], version: int, rng: random.Random) -> dict[str, Any]:
    return {field.name: a_value(field, version, rng) for field in fields if field.first <= version <= field.last}


@pytest.fixture(scope="module")
def others() -> dict[tuple[int, bool], Any]:
    """The classes of kafka-python by API key, for requests and for answers."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import kafka.protocol.admin
        import kafka.protocol.consumer
        import kafka.protocol.metadata
        import kafka.protocol.producer
        import kafka.protocol.sasl  # noqa: F401
        from kafka.protocol.api_message import ApiMessage

    return {(found.API_KEY, found.is_request()): found for found in ApiMessage.__subclasses__() if found.name}


def as_ours(theirs: Any, ours: Any) -> Any:
    """What the other library has read, in our types."""
    if isinstance(ours, dict):
        # It shows these as sets of bits.
        found = {name: value for name, value in ours.items() if name.endswith("authorized_operations")}
        return found | {name: as_ours(getattr(theirs, name), ours[name]) for name in ours.keys() - found.keys()}
    if isinstance(ours, list) and theirs is not None:
        assert len(theirs) == len(ours)
        return [as_ours(*pair) for pair in zip(theirs, ours, strict=True)]
    return theirs.bytes if isinstance(theirs, uuid.UUID) else theirs


@pytest.mark.parametrize(("key", "version"), VERSIONS, ids=lambda number: str(number))
def test_every_message_is_read_as_it_was_written(key: int, version: int, others: Any) -> None:
    rng, api = random.Random(key * 100 + version), MESSAGES[key]
    for fields, encode, decode, is_request in (
        (api.request, encode_request, decode_request, True),
        (api.response, encode_response, decode_response, False),
    ):
        message = a_message(fields, version, rng)
        data = b"".join(encode(key, version, message))
        assert decode(key, version, b"??" + data + b"??", 2, 2 + len(data)) == message
        if key not in UNKNOWN_TO_OTHERS:
            assert as_ours(others[key, is_request].decode(data, version=version), message) == message


def test_fields_that_may_be_left_out_have_the_defaults_of_kafka() -> None:
    data = b"".join(encode_response(METADATA, 9, {"brokers": [], "topics": []}))
    assert data == b"\0\0\0\0\x01\0\xff\xff\xff\xff\x01\x80\0\0\0\0"
    with pytest.raises(KeyError):
        encode_response(METADATA, 9, {"brokers": []})


def test_structures_that_are_left_out_are_not_sent() -> None:
    partition = {"partition_index": 0, "high_watermark": 0, "records": []}
    data = b"".join(encode_response(FETCH, 12, {"responses": [{"topic": "t", "partitions": [partition]}]}))
    (topic,) = decode_response(FETCH, 12, data, 0, len(data))["responses"]
    assert topic["partitions"][0]["diverging_epoch"] is None


def test_records_are_neither_copied_nor_joined() -> None:
    batch = b"a batch"
    body = {"transactional_id": None, "acks": -1, "timeout_ms": 1}
    body["topic_data"] = [{"name": "t", "partition_data": [{"index": 0, "records": [batch, memoryview(b" more")]}]}]
    pieces = encode_request(PRODUCE, 9, body)
    assert any(piece is batch for piece in pieces)
    data = b"".join(pieces)
    records = decode_request(PRODUCE, 9, data, 0, len(data))["topic_data"][0]["partition_data"][0]["records"]
    assert (bytes(records), records.obj is data) == (b"a batch more", True)


def test_values_are_bytes_whatever_their_request_was_received_into() -> None:
    data = bytearray().join(encode_request(SASL_AUTHENTICATE, 2, {"auth_bytes": b"token"}))
    assert type(decode_request(SASL_AUTHENTICATE, 2, data, 0, len(data))["auth_bytes"]) is bytes


@pytest.mark.parametrize("version", [1, 2, 7])
def test_a_damaged_message_is_refused_at_every_byte(version: int) -> None:
    topic = {"name": "t", "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
    data = b"".join(encode_request(CREATE_TOPICS, version, {"topics": [topic], "timeout_ms": 1, "validate_only": True}))
    for end in range(len(data)):
        with pytest.raises(MalformedMessage):
            decode_request(CREATE_TOPICS, version, data[:end], 0, end)
    rng = random.Random(version)
    for _ in range(2_000):
        changed = bytearray(data)
        changed[rng.randrange(len(data))] = rng.randrange(256)
        try:
            decode_request(CREATE_TOPICS, version, bytes(changed), 0, len(data))
        except MalformedMessage:
            continue


def test_the_number_of_elements_is_bounded() -> None:
    """Each would become an object that is larger than its bytes."""
    topics = [{"name": ""}] * (ITEMS_MAX + 1)
    data = b"".join(encode_request(METADATA, 1, {"topics": topics}))
    with pytest.raises(MalformedMessage, match="more than"):
        decode_request(METADATA, 1, data, 0, len(data))
