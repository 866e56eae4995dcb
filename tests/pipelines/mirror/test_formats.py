"""The formats of a mirror that need no server."""

import pytest

from magnetar.pipelines._mirror.exclusions import Exclusion
from magnetar.pipelines._mirror.pgoutput import UNCHANGED, Change, parse
from magnetar.pipelines._mirror.requirements import is_synchronous
from magnetar.pipelines._mirror.state import Landmark, MirrorFailed, MirrorState, Position, TableState
from magnetar.pipelines._mirror.tables import Column, History, RowFormat, Table

ID, TEXT = Column("id", 23, -1, 23, -1, False, 1, False, "7", ""), Column("t", 25, -1, 25, -1, False, 2, False, "8", "")
TABLE = Table(9, "public.t", False, ("id",), (ID,), 10, "9 1")

STORED = (
    b'{"format":1,"database":"1/5","confirmed_lsn":300,"tables":{"a":[[9,"public.t",false,["id"],'
    b'[["id",23,-1,23,-1,false,1,false,"7",""]],10,"9 1"],200,3,4]}}'
)


def test_the_stored_forms_are_fixed():
    state = MirrorState("1/5", 300, {"a": TableState(TABLE, 200, 3, 4)})
    assert (state.encode(), MirrorState.decode(STORED)) == (STORED, state)
    state.note(Landmark(5, 6, "x"))
    marked = STORED[:-1] + b',"landmark":[5,6,"x"]}'
    assert (state.encode(), MirrorState.decode(marked)) == (marked, state)
    state.tables["a"] = TableState(TABLE._replace(history=History(1, " 0", "e")), 200, 3, 4)
    traced = marked[:-1] + b',"histories":{"a":[1," 0","e"]}}'
    assert (state.encode(), MirrorState.decode(traced)) == (traced, state)
    position = Position(0x16_0000_00AB, 2, 1)
    assert (position.text, Position.parse("16/AB:2:1")) == ("16/AB:2:1", position)
    with pytest.raises(MirrorFailed, match="newer version"):
        MirrorState.decode(b'{"format":3}')


def test_a_state_with_exclusions_has_a_format_that_earlier_versions_refuse():
    exclusion = Exclusion("t.x", ("x",), ("public.t",), (9,), ((9, 2),))
    state = MirrorState("1/5", 300, {"a": TableState(TABLE._replace(excluded=frozenset([2])), 200, 3, 4)})
    state.exclusions = [exclusion]
    stored = STORED[:-1].replace(b'"format":1', b'"format":2')
    stored += b',"exclusions":[["t.x",["x"],["public.t"],[9],[[9,2]]]],"excluded":{"a":[2]}}'
    assert (state.encode(), MirrorState.decode(stored)) == (stored, state)


def test_an_update_tells_null_from_an_unchanged_value():
    message = b"U\0\0\0\x09K\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x012u"
    assert parse(message) == Change(9, "update", ["1", None], ["2", UNCHANGED])


@pytest.mark.parametrize(
    ("former", "is_same"), [(b'{"id":12}', True), (b'{"id":12,"t":null}', True), (b'{"id":1}', False), (None, False)]
)
def test_a_payload_without_a_new_column_is_the_row_in_which_that_column_is_null(former, is_same):
    rows = RowFormat(TABLE._replace(columns=(ID, TEXT)))
    assert rows.is_same(rows.payload(["12", None]), former) == is_same
    assert not rows.is_same(rows.payload(["12", ""]), former)


def test_the_names_of_synchronous_standbys_are_read_in_each_syntax():
    matching = ["*", "a,*", 'FIRST 1 (a, "*")', 'any 2(a,"Magnetar Mirror")']
    others = ["", "magnetar, mirror", '1 ("a*")']
    assert [one for one in matching + others if is_synchronous("magnetar mirror", one)] == matching
