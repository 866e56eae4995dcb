"""A table as programs, spreadsheets and people save it gives the same messages, or an error that names the cause."""

import codecs
import gzip
import json
import zlib
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
import zstandard

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.input.doubts import Doubtful
from magnetar.cli.input.errors import MalformedInput, NoSuchColumn
from magnetar.cli.input.rows import ROW_BYTES_MAX, Format, Reading, SentAs
from magnetar.cli.input.source import InputFailed, read_files, read_messages
from magnetar.cli.input.text_input import TextInput

TABLE = 'id,name,city\n1,Ann,Zürich\n2,Bob,"New York, NY"\n3,Zoë,Paris\n'
OBJECTS = [
    {"id": "1", "name": "Ann", "city": "Zürich"},
    {"id": "2", "name": "Bob", "city": "New York, NY"},
    {"id": "3", "name": "Zoë", "city": "Paris"},
]
GZIPPED = gzip.compress(b"a\n", mtime=0)
LINES = '{"id": 1, "name": "Ann"}\n{"id": 2, "name": "Zoë"}\n'


def read(data: bytes, step: int = 0, **reading: Any) -> tuple[list[bytes], list[bytes | None]]:
    """All messages and keys, from pieces of `step` bytes."""
    text = TextInput(Reading(**{"format": Format.csv, **reading}))
    payloads: list[bytes] = []
    keys: list[bytes | None] = []
    for start, end in pairwise([*range(0, len(data), step or len(data) or 1), len(data)]):
        for some, theirs in text.feed(data[start:end]):
            payloads += some
            keys += theirs or []
    for some, theirs in text.feed(b""):
        payloads += some
        keys += theirs or []
    return payloads, keys


def objects(data: bytes, step: int = 0, **reading: Any) -> list[dict[str, str]]:
    return [json.loads(payload) for payload in read(data, step, sent_as=SentAs.json, **reading)[0]]


FORMS = {
    "as it is": TABLE.encode(),
    "byte order mark": codecs.BOM_UTF8 + TABLE.encode(),
    "UTF-16": TABLE.encode("utf-16"),
    "UTF-16, big end first": codecs.BOM_UTF16_BE + TABLE.encode("utf-16-be"),
    "UTF-16 without a mark": TABLE.encode("utf-16-le"),
    "UTF-32": TABLE.encode("utf-32"),
    "CRLF": TABLE.replace("\n", "\r\n").encode(),
    "CR": TABLE.replace("\n", "\r").encode(),
    "two kinds of line ends": TABLE.replace("\n", "\r\n", 2).encode(),
    "no last line end": TABLE.rstrip().encode(),
    "semicolons": b"id;name;city\n1;Ann;Z\xc3\xbcrich\n2;Bob;New York, NY\n3;Zo\xc3\xab;Paris\n",
    "tabs": b"id\tname\tcity\n1\tAnn\tZ\xc3\xbcrich\n2\tBob\tNew York, NY\n3\tZo\xc3\xab\tParis\n",
    "bars": b"id|name|city\n1|Ann|Z\xc3\xbcrich\n2|Bob|New York, NY\n3|Zo\xc3\xab|Paris\n",
    "Excel's separator line": b"sep=,\r\n" + TABLE.encode(),
    "blanks behind separators": 'id, name, city\n1, Ann, Zürich\n2, Bob, "New York, NY"\n3, Zoë, Paris\n'.encode(),
    "blanks around names": TABLE.replace("id,name", "id , name ").encode(),
    "every value in quotes": '"id","name","city"\n"1","Ann","Zürich"\n"2","Bob","New York, NY"\n"3","Zoë","Paris"\n'
    .encode(),
    "a title and an empty row above": b"Customers,,\n,,\n" + TABLE.encode(),
    "export details above": b"# exported by an operator\n\n" + TABLE.encode(),
    "empty rows": TABLE.replace("\n2", "\n,,\n\n   \n2").encode() + b",,\n,,\n",
    "an empty column at the end": TABLE.replace("\n", ",\n").encode(),
    "gzip": gzip.compress(TABLE.encode(), mtime=0),
    "two gzip files as one": gzip.compress(TABLE[:30].encode(), mtime=0) + gzip.compress(TABLE[30:].encode(), mtime=0),
    "pzstd": b"\x50\x2a\x4d\x18\4\0\0\0size" + zstandard.compress(TABLE.encode()),
    "zstd": zstandard.compress(TABLE.encode()),
    "UTF-16 with tabs, as Excel's Unicode text": TABLE.replace('"New York, NY"', "New York, NY").replace(",", "\t", 2)
    .replace("1,Ann,", "1\tAnn\t").replace("2,Bob,", "2\tBob\t").replace("3,Zoë,", "3\tZoë\t").encode("utf-16"),
}  # fmt: skip
every_form = pytest.mark.parametrize("data", FORMS.values(), ids=FORMS)


@every_form
@pytest.mark.parametrize("step", [0, 1, 7])
def test_a_table_gives_the_same_objects_however_it_was_saved(data: bytes, step: int) -> None:
    assert objects(data, step) == OBJECTS


@every_form
def test_a_key_is_found_whatever_the_letter_case_of_its_name(data: bytes) -> None:
    assert read(data, key_column="NAME")[1] == [b"Ann", b"Bob", "Zoë".encode()]


def test_the_key_says_which_row_is_the_header() -> None:
    above = "Customers of the shop\nexported on Monday\n\n"
    assert objects((above + TABLE).encode(), key_column="id") == OBJECTS
    grouped = "Person,,Place\n"
    assert objects((grouped + TABLE).encode(), key_column="id") == OBJECTS


def test_a_value_that_looks_like_the_name_of_the_key_is_no_header() -> None:
    with pytest.raises(NoSuchColumn, match=r"no column 'Ann'; the header has id, name, city"):
        read(TABLE.encode(), key_column="Ann")


def test_the_key_is_looked_for_in_rows_with_other_separators_inside_quotes() -> None:
    with pytest.raises(NoSuchColumn, match=r"no column 'idd'; the header has id, name"):
        read(b'id,name\n1,"Ann &amp;"\n', key_column="idd")


def test_options_overrule_what_the_file_shows() -> None:
    assert objects(TABLE.encode("cp1252"), encoding="cp1252") == OBJECTS
    assert objects(TABLE.encode("utf-8-sig"), encoding="utf-8-sig") == OBJECTS
    assert objects(b"a;b,c\n1;2,3\n", separator=b";") == [{"a": "1", "b,c": "2,3"}]
    assert objects(b"Shop\nfor all\n" + TABLE.encode(), header_line=3) == OBJECTS


def test_json_lines_are_the_same_however_they_were_saved() -> None:
    clean = read(LINES.encode(), format=Format.jsonl, key_column="id")
    assert clean == ([line.encode() for line in LINES.splitlines()], [b"1", b"2"])
    for data in (
        codecs.BOM_UTF8 + LINES.encode(),
        LINES.encode("utf-16"),
        LINES.replace("\n", "\r").encode(),
        LINES.replace("\n", "\r\n\r\n").encode(),
        gzip.compress(LINES.encode(), mtime=0),
    ):
        assert read(data, 5, format=Format.jsonl, key_column="id") == clean


def test_lines_are_sent_byte_for_byte_unless_an_encoding_is_named() -> None:
    for data in (
        b"\xff\xfe\0a\rb",
        codecs.BOM_UTF8 + b"a",
        b"PK\x03\x04",
        gzip.compress(b"a", mtime=0),
        b"BZh is a word",
    ):
        assert b"\n".join(read(data, format=Format.lines)[0]) == data
    for data, encoding in (
        (codecs.BOM_UTF8 + "ü\nb".encode(), "utf-8"),
        ("ü\nb\n".encode("utf-16"), "utf-16"),
        ("ü\rb\r".encode("cp1252"), "cp1252"),
        (gzip.compress("ü\nb\n".encode(), mtime=0), "utf-8"),
    ):
        assert read(data, format=Format.lines, encoding=encoding)[0] == ["ü".encode(), b"b"]


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"PK\x03\x04...", "an Excel workbook: .*save the sheet as CSV"),
        (gzip.compress(TABLE.encode(), mtime=0)[:-9], "ends early: the file is truncated"),
        (zstandard.compress(TABLE.encode())[:-9], "ends early: the file is truncated"),
        (gzip.compress(TABLE.encode(), mtime=0)[:20] + b"xxxxxxxxxxxxxxxxxxx", "the gzip data is damaged"),
        (b"id,name\n1,Ann,x\n", "line 2: column 3 has a value but no name in header line 1; use --header"),
        (
            b"Person,,Place,\nid,name,city,x\n",
            "line 2: column 4 has a value but no name in header line 1; use --header",
        ),
        (b"```csv\nid\n1\n```\n", "line 1 is the fence of a code block"),
        (b"city,\nRome,\nOslo,\n", "no line has two values: if line 1 names the only column, use --header 1"),
        (b"id,id\n1,2\n", "line 1: two columns have the name 'id'"),
    ],
)
def test_what_cannot_be_read_is_named(data: bytes, words: str) -> None:
    with pytest.raises(MalformedInput, match=words):
        objects(data)


@pytest.mark.parametrize("names", ["id,name\n1,Ann\n", "id;name\n1;Ann\n", "id\tname\n1\tAnn\n"])
def test_a_line_that_may_be_a_title_or_a_header_is_not_guessed(names: str) -> None:
    data = f"Customers\n\n{names}".encode()
    with pytest.raises(MalformedInput, match="--header 3 if the names are in line 3, or --header 1 if there is one"):
        read(data)
    row = names.splitlines()[1].encode()
    assert read(data, header_line=3)[0] == [row]
    assert read(data, header_line=1)[0] == [names.splitlines()[0].encode(), row]


def test_a_single_column_may_hold_separators() -> None:
    assert read(b'text\n"one, two"\nthree, four\n')[0] == [b'"one, two"', b"three, four"]
    assert read(b"text\none; two\n")[0] == [b"one; two"]


def test_the_end_mark_of_dos_programs_is_no_message() -> None:
    assert read(b"id,name\r\n1,Ann\r\n\x1a", key_column="id") == ([b"1,Ann"], [b"1"])
    assert read(b'{"id": 1}\r\n\x1a', format=Format.jsonl)[0] == [b'{"id": 1}']


@pytest.mark.parametrize(
    ("data", "kind"), [(codecs.BOM_UTF8 + b"a\n", "utf-8"), ("a\n".encode("utf-16"), "utf-16-le"), (GZIPPED, "gzip")]
)
def test_lines_that_are_no_plain_text_are_reported(data: bytes, kind: str) -> None:
    text = TextInput(Reading())
    sent = [payload for part in (data, b"") for payloads, _ in text.feed(part) for payload in payloads]
    assert b"\n".join(sent) in data
    assert f"although this is {kind}" in text.unusual()[0]
    assert "--encoding" in text.unusual()[0]


def test_a_workbook_that_is_sent_as_lines_is_reported() -> None:
    text = TextInput(Reading())
    assert [payloads for payloads, _ in text.feed(b"PK\x03\x04...\n")] == [[b"PK\x03\x04..."]]
    assert "an Excel workbook: unpack it, or save the sheet as CSV" in text.unusual()[0]


@pytest.mark.parametrize("title", ["Sales, 2024", "Sales, 2024,"])
def test_a_title_with_a_comma_is_not_taken_as_the_header(title: str) -> None:
    data = f"{title}\n{TABLE}".encode()
    with pytest.raises(MalformedInput, match="line 2: column 3 has a value but no name in header line 1; use --header"):
        read(data)
    assert read(data, header_line=2) == read(TABLE.encode())


def read_with_remarks(data: bytes, **reading: Any) -> tuple[list[bytes], str]:
    text = TextInput(Reading(**{"format": Format.csv, **reading}))
    payloads = [payload for part in (data, b"") for some, _ in text.feed(part) for payload in some]
    return payloads, "; ".join(text.unusual() + text.later_headers() + text.unusual_messages())


def test_a_header_that_no_option_confirms_is_reported() -> None:
    titled = b"Sales,all regions,2024\n" + TABLE.encode()
    assert read_with_remarks(titled)[1] == "the header is in line 1: Sales, all regions, 2024"
    with pytest.raises(NoSuchColumn, match="if the names are in line 2: --header 2"):
        read(titled, key_column="id")
    for confirmed in ({"header_line": 2}, {"header_line": 2, "key_column": "id"}):
        assert read_with_remarks(titled, **confirmed) == (read(TABLE.encode())[0], "")
    assert read_with_remarks(TABLE.encode(), key_column="id")[1] == ""


def test_a_huge_header_is_reported_on_a_short_line() -> None:
    for names in (["name"] * 5000, ["name" * 5000, "b"]):
        assert len(read_with_remarks(",".join(names).encode() + b"\n1,2\n")[1]) < 300


def test_files_that_were_joined_are_read_as_one() -> None:
    second = codecs.BOM_UTF8 + TABLE.encode()
    rows = read(TABLE.encode())[0]
    assert read_with_remarks(second + second, key_column="id") == (
        rows * 2,
        "1 row identical to the header, as in concatenated files: not sent",
    )
    lines = codecs.BOM_UTF8 + LINES.encode()
    assert read(lines + lines, format=Format.jsonl)[0] == [line.encode() for line in LINES.splitlines()] * 2


def test_rows_that_are_like_the_first_are_reported_with_the_format_that_sends_them() -> None:
    payloads, remarks = read_with_remarks(b"login,ok\nlogin,ok\nlogout,ok\nlogin,ok\n")
    assert payloads == [b"logout,ok"]
    assert remarks == (
        "the header is in line 1: login, ok; 2 rows identical to the header, as in concatenated files: not sent; "
        "use --header 1 if such rows are data, or --format lines if there is no header"
    )
    assert read(b"word\nword\n", header_line=1)[0] == [b"word"], "a value may be the name of its only column"


def test_an_array_of_objects_on_one_line_is_reported() -> None:
    assert (
        "an array of 2 objects, sent as one message; `jq"
        in read_with_remarks(b'[{"a":1},{"a":2}]', format=Format.jsonl)[1]
    )


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b'```json\n{"a":1}\n```\n', "line 1 is the fence of a code block"),
        (b'[{"a":1},\n{"a":2}]\n', "whole JSON value: `jq -c '.\\[\\]' FILE`"),
        (b'{\n"a":1}\n', "whole JSON value: `jq -c . FILE`"),
        (b'{"a":1}\n// from the shop\n', "line 2 is not JSON: Expecting value at character 1$"),
        (b'[{"a":1}]\n', "line 1 is not a JSON object: it has no field 'a'; `jq"),
        (
            '{"a":"Zürich"}\n{"a":"'.encode() + b'\xeb"}',
            r"line 2: .*\(byte 0xeb\), although other characters in the input are UTF-8: correct the input, or",
        ),
        (b'{"a":"\xeb"}\n{"a":"Z\xfcrich"}', "line 1: this is not UTF-8 .*: name the encoding"),
    ],
)
def test_json_that_cannot_be_read_has_a_remedy(data: bytes, words: str) -> None:
    with pytest.raises(MalformedInput, match=words):
        read(data, format=Format.jsonl, key_column="a")


def test_messages_before_the_first_bad_line_are_given_out() -> None:
    text = TextInput(Reading(Format.jsonl))
    groups = text.feed(b'{"a":1}\n{"a":2}\nno\n{"a":3}\n')
    assert next(groups) == ([b'{"a":1}', b'{"a":2}'], None)
    with pytest.raises(MalformedInput, match="line 3 is not JSON"):
        next(groups)


def test_a_message_above_the_limit_is_named_by_its_line() -> None:
    with pytest.raises(MalformedInput, match="line 2: the message has 11 bytes, but the limit is 10"):
        read(b"short\n12345678901\n", format=Format.lines, message_bytes_max=10)


@pytest.mark.slow
@pytest.mark.parametrize("pack", [lambda data: zlib.compress(data, wbits=31), zstandard.compress], ids=["gzip", "zstd"])
def test_a_small_file_that_unpacks_to_a_huge_line_is_refused_in_bounded_memory(pack: Any) -> None:
    packed = pack(bytes(20 * ROW_BYTES_MAX))
    with pytest.raises(MalformedInput, match="the row is longer than the limit of"):
        read(packed, format=Format.jsonl)


@pytest.mark.parametrize("block", [1, 3, 1000])
def test_rows_in_an_unnamed_code_page_are_sent_unchanged_with_a_warning(block):
    data = "city,n\nZürich,1\nBern,é".encode("cp1252")
    text = TextInput(Reading(Format.csv))
    blocks = [*(data[at : at + block] for at in range(0, len(data), block)), b""]
    assert [row for part in blocks for rows, _ in text.feed(part) for row in rows] == data.splitlines()[1:]
    assert "--encoding cp1252" in text.unusual_messages()[0]


@pytest.mark.parametrize("options", [{"sent_as": SentAs.json}, {"encoding": "utf-8"}])
def test_rows_that_must_be_utf_8_are_not_sent_in_another_encoding(options):
    with pytest.raises(MalformedInput, match=r"line 2: this is not UTF-8 \(byte 0xfc\): name the encoding"):
        list(TextInput(Reading(Format.csv, **options)).feed(TABLE.encode("cp1252")))


@pytest.mark.parametrize("step", [0, 1])
@pytest.mark.parametrize("end", ["\r", "\n", "\r\n"])
def test_line_breaks_inside_quotes_are_kept(end, step):
    text = "a\rb\nc\r\nd\r\r"
    assert objects(f'id,text{end}1,"{text}"{end}'.encode(), step) == [{"id": "1", "text": text}]


def test_the_separators_of_other_dialects_are_values():
    assert objects(b"a,b\n|,;\n,\n") == [{"a": "|", "b": ";"}]


@pytest.mark.parametrize("options", [{"sent_as": SentAs.json}, {"key_column": "id"}])
@pytest.mark.parametrize("header", ["name,id,city", "id;name;city", '"id","city"'])
def test_a_joined_file_with_other_columns_is_refused(header, options):
    data = f"{TABLE}{header}\n".encode()
    with pytest.raises(MalformedInput, match="line 5 looks like a header with other columns than line 1"):
        read(data, **options)
    assert len(read(data, header_line=1, doubtful=Doubtful.send, **options)[0]) == 4
    with pytest.raises(MalformedInput, match="line 5 looks like the header of another file"):
        read(data)


def test_a_repeated_header_may_be_quoted_differently():
    assert objects(TABLE.encode() + FORMS["every value in quotes"], key_column="id") == OBJECTS * 2


@pytest.mark.parametrize("options", [{}, {"sent_as": SentAs.json}, {"key_column": "id"}])
@pytest.mark.parametrize("header", ["id,name,city", '\ufeff"id","name","city"', "id, name, City\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_repeated_header_is_never_sent(header, options, encoding):
    data = (TABLE + TABLE.replace("id,name,city", header)).encode(encoding)
    assert read(data, 7, **options)[0] == read(TABLE.encode(), **options)[0] * 2


@pytest.mark.parametrize("text", [TABLE.rstrip() + TABLE, f"{TABLE.rstrip()}\ufeff{TABLE}", f"{TABLE}age,{TABLE}"])
def test_a_header_after_other_text_in_its_line_is_refused(text):
    with pytest.raises(MalformedInput, match="send each file separately"):
        read(text.encode())


def test_a_byte_order_mark_settles_whether_a_line_is_a_header():
    assert read("word\na\n\ufeffword\nb\n".encode())[0] == [b"a", b"b"]
    assert read(b"word\na\nword\nb\n", doubtful=Doubtful.skip)[0] == [b"a", b"b"]
    with pytest.raises(MalformedInput, match="other columns"):
        read(f"{TABLE}\ufeffname,id,city\n".encode(), header_line=1)


@pytest.mark.parametrize("data", [b"0,1\n0,1\n1,0", b",a,b\n0,b,a", b"A,B\na,b", b"a,b,c\na,b,a"])
def test_data_that_resembles_the_header_is_sent(data):
    assert read(data, doubtful=Doubtful.send)[0] == data.splitlines()[1:]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("Ann,Bob,Cy\nBob,Cy,Ann\nCy,Ann,Bob", {}),
        ("0,1\n\ufeff1,0\n5,10,1", {}),
        ("Email,Phone,Post\nEmail,,Post\nEmail,Phone,", {"sent_as": SentAs.json}),
        ("Email,Phone,Post\nEmail,,Post\nEmail,Phone,", {"key_column": "Post"}),
    ],
)
def test_values_that_are_column_names_are_sent_only_on_request(text, options):
    with pytest.raises(MalformedInput, match=r"line 2 looks like the header of another file.*--doubtful send"):
        read(text.encode(), **options)
    assert len(read(text.encode(), doubtful=Doubtful.send, **options)[0]) == 2
    assert len(read(text.encode(), header_line=1, **options)[0]) == 2


@pytest.mark.parametrize("rest", ["", "1,2\n", '1,2\n"3'])
async def test_skipped_rows_are_reported_however_the_input_ends(tmp_path, capsys, rest):
    (tmp_path / "rows").write_text(f"login,ok\nlogin,ok\n{rest}")
    with suppress(InputFailed):
        async for _ in read_messages(str(tmp_path / "rows"), Reading(Format.csv), None, False):
            pass
    assert capsys.readouterr().err.count("1 row identical to the header") == 1


async def sent(folder, files, reading, count=None):
    for name, data in files.items():
        (folder / name).write_bytes(data)
    groups = read_files([str(folder / name) for name in files], reading, count, False)
    return [payload async for payloads, _ in groups for payload in payloads]


async def test_each_of_several_files_has_its_own_title_and_header(tmp_path):
    files = {"a.csv": b"id,name\n1,Ann", "b.csv.gz": gzip.compress(b"Sales of May;\n\ncity;id\nRome;2\nOslo;3\n")}
    rows = await sent(tmp_path, files, Reading(Format.csv, sent_as=SentAs.json), 2)
    assert list(map(json.loads, rows)) == [{"id": 1, "name": "Ann"}, {"city": "Rome", "id": 2}]
    with pytest.raises(InputFailed, match=r"b.csv.gz has other columns.*--as json"):
        await sent(tmp_path, files, Reading(Format.csv))
    with pytest.raises(CommandFailed, match="no file was sent"):
        await anext(read_files([str(tmp_path / "a.csv"), str(tmp_path / "c.csv")], Reading(), None, False))


@pytest.mark.parametrize(("second", "warns"), [(b"City,id", False), (b"id,city", True)])
async def test_a_file_whose_messages_get_other_fields_is_reported(tmp_path, capsys, second, warns):
    files = {"a.csv": b"id,City\n1,2\n", "b.csv": second + b"\n3,4\n"}
    await sent(tmp_path, files, Reading(Format.csv, sent_as=SentAs.json))
    assert capsys.readouterr().err.count("b.csv has other columns") == warns


async def test_the_lines_of_a_file_that_is_named_compressed_are_decompressed(tmp_path):
    files = {"a.gz": gzip.compress(b"a\n\xff\nc"), "b.zst": zstandard.compress(b"d\n"), "plain.gz": b"e"}
    assert await sent(tmp_path, files, Reading()) == [b"a", b"\xff", b"c", b"d", b"e"]
