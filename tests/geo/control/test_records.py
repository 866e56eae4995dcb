"""The stored form of peers, markers and namespaces."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.metadata.model import geo_codec as codec
from magnetar.metadata.model.geo_records import GeoMarkers, GeoMode, GeoNamespace, GeoPeer, GeoPhase, Marker

TEXT, FLAG, NUMBER = st.text(max_size=8), st.booleans(), st.integers(0, (1 << 63) - 1)
MARKERS = st.builds(Marker, NUMBER, st.binary(max_size=16))
RECORDS = {
    "peer": st.builds(GeoPeer, TEXT, TEXT, TEXT, FLAG, FLAG, TEXT),
    "markers": st.builds(GeoMarkers, MARKERS, st.none() | MARKERS, MARKERS, st.none() | st.integers(0, 15)),
    "namespace": st.builds(
        GeoNamespace,
        *(TEXT, TEXT, st.sampled_from(GeoMode), NUMBER, FLAG, st.sampled_from(GeoPhase), FLAG, NUMBER),
        *(NUMBER, FLAG, FLAG, FLAG, NUMBER, TEXT, NUMBER, TEXT),
    ),
}


@pytest.mark.parametrize("kind", RECORDS)
@given(data=st.data())
def test_a_record_is_read_as_it_was_written(kind: str, data: st.DataObject) -> None:
    record = data.draw(RECORDS[kind])
    assert getattr(codec, f"decode_{kind}")(getattr(codec, f"encode_{kind}")(record)) == record


def test_the_stored_bytes_do_not_change() -> None:
    assert codec.encode_peer(GeoPeer("w", "i", "/c", True, True, "h")).hex() == "0a01771201691a022f6320012801320168"
    markers = GeoMarkers(Marker(1, b"a"), Marker(2, b"b"), Marker(3, b"c"), 0)
    assert codec.encode_markers(markers).hex() == "0a050801120161120508021201621a0508031201632000"
    namespace = GeoNamespace(
        *("a/b", "w", GeoMode.ONE_WAY, 3, True, GeoPhase.DRAINING, True, 4), *(5, True, True, True, 6, "c", 7, "p")
    )
    assert codec.encode_namespace(namespace).hex() == (
        "0a03612f6212017718012003280130023801400448055001580160016806720163780782010170"
    )
