"""A row of units or totals is sent and reported, and data that resembles one is only sent."""

import pytest

from magnetar.cli.input.rows import Format
from magnetar.cli.input.text_input import Reading, TextInput

DATA = "Rome,21,3\nOslo,4,5\n"


@pytest.mark.parametrize(
    ("rows", "note"),
    [
        (DATA + "Total,25,8\n", "line 4 looks like a row of totals"),
        (DATA + ',"Grand Total:","1,025.50"\n\n', "line 4 looks like a row of totals"),
        (DATA + "Subtotal,25,\n" + DATA + "SUM,-,€ 16\n", "(2 such rows in all)"),
        (",°C,mm\n" + DATA, "line 2 looks like a row of units"),
        ("unit,[deg],km/h\n" + DATA, "line 2 looks like a row of units"),
        (DATA, None),
        (DATA + "Total,Paris,8\nSumatra,30,9\nTotal,,\n", None),
        ("Bern,-,-\n" + DATA, None),
        ("m,s,l\nl,m,s\n", None),
        (",(5),(3)\n" + DATA, None),
    ],
)
def test_rows_of_units_and_totals_are_sent_and_reported(rows, note):
    text = TextInput(Reading(Format.csv))
    groups = [*text.feed(f"city,temperature,rain\n{rows}".encode()), *text.feed(b"")]
    assert [row.decode() for payloads, _ in groups for row in payloads] == rows.strip().split("\n")
    assert [note in one for one in text.unusual_messages()] == ([True] if note else [])
