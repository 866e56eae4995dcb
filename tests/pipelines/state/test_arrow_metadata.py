"""The reader of Arrow metadata returns what pyarrow wrote, and rejects damaged streams with one kind of error."""

from contextlib import suppress

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.pipelines._state.arrow_metadata import schema_metadata


def stream(metadata: dict[bytes, bytes] | None, columns: int = 1) -> bytes:
    sink = pa.BufferOutputStream()
    fields = [pa.field(f"c{n}", pa.list_(pa.string()), metadata={b"key": b"of a column"}) for n in range(columns)]
    pa.ipc.new_stream(sink, pa.schema(fields, metadata)).close()
    return bytes(sink.getvalue())


@settings(max_examples=30)
@given(st.dictionaries(st.binary(max_size=9), st.binary(max_size=300), min_size=1, max_size=5), st.integers(0, 7))
def test_every_value_is_read_as_pyarrow_wrote_it(metadata: dict[bytes, bytes], columns: int) -> None:
    written = stream(metadata, columns)
    assert {key: schema_metadata(written, key) for key in metadata} == metadata


def test_a_value_may_be_larger_than_the_offsets_of_a_vtable() -> None:
    assert schema_metadata(stream({b"key": b"x" * 100_000}), b"key") == b"x" * 100_000


@pytest.mark.parametrize("payload", [b"", b"{}", stream(None), stream({b"other": b"1"}), stream({b"key": b"1"})[:40]])
def test_a_payload_without_the_key_is_rejected(payload: bytes) -> None:
    with pytest.raises(ValueError, match="Arrow"):
        schema_metadata(payload, b"key")


def test_no_damaged_byte_causes_another_kind_of_error() -> None:
    whole = stream({b"key": b"value"})
    for at in range(len(whole)):
        for byte in (b"\x00", b"\x7f", b"\xff"):
            with suppress(ValueError):
                schema_metadata(whole[:at] + byte + whole[at + 1 :], b"key")
