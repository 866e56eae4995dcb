"""An ordinary CSV file needs no option and has numbers. A doubtful one is refused before its first message."""

import asyncio
import gzip
import json
import os
from decimal import Decimal
from pathlib import Path

import pytest

from magnetar.cli.input import source
from magnetar.cli.input.doubts import Doubtful
from magnetar.cli.input.rows import Format, Reading, SentAs
from magnetar.cli.input.source import InputFailed, read_files
from magnetar.client.sync import LATEST, connect
from testing.forked_standalone import standalone

HEADER, DATA = "city,temperature,rain\n", "Rome,21,3\nOslo,4,5\n"
ROWS = [{"city": "Rome", "temperature": 21, "rain": 3}, {"city": "Oslo", "temperature": 4, "rain": 5}]


@pytest.fixture
def groups(tmp_path):
    def read(*texts, count=None, types=None, **options):
        for at, text in enumerate(texts):
            (tmp_path / f"{at}.csv").write_text(text)
        files = [str(tmp_path / f"{at}.csv") for at in range(len(texts))]
        return read_files(files, Reading(Format.csv, sent_as=SentAs.json, **options), count, False, types=types)

    return read


async def rows_of(groups):
    return [json.loads(one, parse_float=Decimal) async for payloads, _ in groups for one in payloads]


def table(values, separator=","):
    return "".join(f'{at or "n"}{separator}"{one}"\n' for at, one in enumerate(["x", *values.split("|")]))


@pytest.mark.parametrize(
    ("text", "refusal", "options"),
    [
        (HEADER + DATA + "Total,25,8\n", "line 4 looks like a row of totals", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + ',"Grand Total:","1,025.50"\n\n', "line 4 .* totals.*--doubtful skip", {"count": 2}),
        (HEADER + DATA + ",25,8\n", "line 4 looks like a row of totals", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + "Total (2 cities),25,8\n", "line 4 .* totals", {"doubtful": Doubtful.skip}),
        (HEADER + DATA.replace("\n", "\nItaly Total,21,\n", 1), "line 3 .* totals", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + "Total,All,8\n", "line 4 .* totals", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + "(2 rows)\n", "line 4 looks like a note", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + ",,\nSource: us,,\nMay 2025,,\n", "line 5 looks like a note", {"doubtful": Doubtful.skip}),
        (HEADER + ",°C,mm\n" + DATA, "line 2 looks like a row of names or units", {"doubtful": Doubtful.skip}),
        (HEADER + "unit,[deg],m2\n" + DATA, "line 2 .* units", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + "Bern,9", "line 4 looks like a row that is cut off", {"doubtful": Doubtful.skip}),
        (HEADER + DATA + "Bern,9,", "line 4 looks like a row that is cut off", {"doubtful": Doubtful.skip}),
        (HEADER + '"Bern",9\n' + DATA, "line 2 .* cut off, because it lacks columns", {"doubtful": Doubtful.skip}),
        ("Report,May 2025,draft\n" + HEADER + DATA, "line 2 .*--header 2", {"header_line": 2}),
        ("Report,May,2025\n\n" + HEADER + DATA, "line 3 .*--header 3", {"header_line": 3}),
    ],
)
async def test_a_doubtful_row_is_refused_until_an_option_settles_it(groups, text, refusal, options):
    with pytest.raises(InputFailed, match=refusal):
        await anext(groups(text))
    assert await rows_of(groups(text, **options)) == ROWS


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (HEADER + DATA + "Total,25,8\n", {"doubtful": Doubtful.send}),
        ("country,2023,2024\n" + DATA + "Bern,1,2\n", {"header_line": 1}),
        ("2025-05-01,login\n" + "2025-05-02,logout\n" * 3, {"header_line": 1}),
        (HEADER + DATA + ",25,8\n", {"doubtful": Doubtful.send}),
        (HEADER + DATA + "Bern\n", {"doubtful": Doubtful.send}),
        ("Ann,ann@example.org\n" + "Bob,bob@example.org\n" * 3, {"header_line": 1}),
        ("Ann,Mexico City\nBob,Rome\nCy,Oslo\nDi,Rome\n", {"header_line": 1}),
        ("Анна,Москва\nИван,Тверь\nПётр,Тверь\nЮлия,Тверь\n", {"header_line": 1}),
        ("A17,open,NA\nB2,closed,1\nC3,open,2\nD4,open,3\n", {"header_line": 1}),
        ("Staff list,Spring\nName,City\nAnn,Rome\nBob,Oslo\n", {"header_line": 1}),
        ("Title,Staff\nname,city\nAnn,Rome\nBob,Oslo\n", {"header_line": 1}),
        ("Customers\nname\nAnn\nBob\n", {"header_line": 1}),
        (HEADER + DATA + "Bern,9\n", {"doubtful": Doubtful.send}),
        ("Staff,May\n\nname,city\nAnn,Rome\nBob,Oslo\n", {"header_line": 1}),
    ],
)
async def test_a_doubtful_row_may_be_what_its_place_says(groups, text, options):
    with pytest.raises(InputFailed, match=r"line \d looks like"):
        await anext(groups(text))
    assert len(await rows_of(groups(text, **options))) == 3


@pytest.mark.parametrize(
    "text",
    [
        HEADER + DATA + "Total,Paris,8\nSumatra,Bali,9\nTotal,Lyon,\n",
        HEADER + DATA + "Bern,,\n,1,2\n,3,4\n",
        HEADER + "Bern,-,NA\n" + DATA,
        "a,b\nm,s\nl,m\n",
        HEADER + DATA + "Bern,9,\n",
        HEADER + "Graz,1,\n" + DATA + "Bern,9,",
        "city,temperature,rain,\n" + DATA,
        "FirstName,Pet\nAnn,Dog\n",
        "animal,sound\nDog,Bark\nCat,Meow\n",
        "Tier,Geboren\nHund,2020-05-01\n",
        "ANIMAL,SOUND\ndog,bark\n",
        "field,description\nname,Name\ncity,Town\nzip,Postcode\n",
        "Имя,Город\nАнна,Москва\nИван,Тверь\n",
        "姓名,城市\n张三,北京\n李四,上海\n",
        "नाम,शहर\nराम,पुणे\n",
        "Imię,Miasto\nAnna,Kraków\n",
        "Player,Club\n" + "".join(f"{one}o,Ajax\n{one}a,Roma\n" for one in "BDJLM"),
        "name,zip\nAnn,SW1A\nBob,10115\n",
        "name,city\n\nAnn,Rome\n\nBob,Oslo\n",
    ],
)
async def test_data_that_only_resembles_a_doubtful_row_is_sent(groups, text):
    assert len(await rows_of(groups(text))) == len(text.split()) - 1


async def test_a_name_may_have_any_word_before_its_kind(groups):
    assert await rows_of(groups("Student Name,School\nAnn,Eton\n")) == [{"Student Name": "Ann", "School": "Eton"}]


@pytest.mark.parametrize(
    ("values", "separator", "wanted"),
    [
        ("9.5|120.50|2|-.5|1e-05|0.10000000000000000001", ",", "[9.5,120.50,2,-0.5,1e-05,0.10000000000000000001]"),
        ("1||NA|null", ",", "[1,null,null,null]"),
        ("1.234|2", ",", "[1.234,2]"),
        ("1,200.50|1,300|7", ",", "[1200.50,1300,7]"),
        ("1,50|1.200|1 000,25", ";", "[1.50,1200,1000.25]"),
        ("1.5|1.200", ";", "[1.5,1.200]"),
        ("|", ",", "[null,null]"),
        ("10115|01067|", ",", '["10115","01067",""]'),
        ("1|1234567890123456", ",", '["1","1234567890123456"]'),
        ("12|12a|12E3|+491701234567", ",", '["12","12a","12E3","+491701234567"]'),
        ("NA|DE|FR|7", ",", '["NA","DE","FR","7"]'),
        ("٣|01.05.2025|10.0.0.1", ";", '["٣","01.05.2025","10.0.0.1"]'),
    ],
)
async def test_a_column_is_numbers_or_text_as_a_whole(groups, values, separator, wanted):
    found = [row["x"] for row in await rows_of(groups(table(values, separator)))]
    assert repr(found) == repr(json.loads(wanted, parse_float=Decimal))


@pytest.mark.parametrize(
    ("values", "separator", "refusal", "mark", "wanted"),
    [
        ("7|1.234", ";", "line 3: '1.234' in column 'x' can be read in several ways", ",", 1234),
        ("7|1,234", ",", "line 3: '1,234' .* several ways", ".", 1234),
        ("7|1,5", ",", "line 3: '1,5' .* several ways", ",", Decimal("1.5")),
        ("7|8|unknown", ",", "line 4: 'unknown' in column 'x' is not a plain number", None, None),
        ("7.5|8|9 kg", ",", "line 4: '9 kg'", None, None),
        ("7.5|1,5", ";", "line 3: '1,5'", None, None),
        ("$5|$12.50", ",", r"line 2: '\$5'", None, None),
    ],
)
async def test_a_doubtful_column_is_refused_until_an_option_settles_it(
    groups, values, separator, refusal, mark, wanted
):
    text = table(values, separator)
    with pytest.raises(InputFailed, match=f"{refusal}.*--text 'x'"):
        await anext(groups(text))
    assert [row["x"] for row in await rows_of(groups(text, are_numbers={"x": False}))] == values.split("|")
    if mark:
        assert (await rows_of(groups(text, decimal_mark=mark)))[-1]["x"] == wanted


@pytest.mark.parametrize(
    ("values", "former", "wanted"),
    [
        ("1|1,200.50|0.1", None, "DECIMAL(22,2)"),
        ("1|2", None, None),
        ("1|2", "DECIMAL(22,2)", "DECIMAL(22,2)"),
        ("0.5|1e-05", "DECIMAL(22,2)", "DECIMAL(25,5)"),
        ("0.5", "DECIMAL(23,3)", "DECIMAL(23,3)"),
        ("0.5|10.357019999999999", None, "DOUBLE"),
        ("1.000000000000000056e-01", None, "DOUBLE"),
        ("0.5|1234.56666666667", None, "DOUBLE"),
        ("1e-300|2.5", None, "DOUBLE"),
        ("10.357019999999999", "DECIMAL(22,2)", "DECIMAL(35,15)"),
        ("0.5", "DOUBLE", "DOUBLE"),
        ("7|0.10000000000000000001", "DOUBLE", "DECIMAL(38,20)"),
    ],
)
async def test_a_column_gets_a_type_that_rounds_none_of_its_values(groups, values, former, wanted):
    types = {"x": former}
    await rows_of(groups(table(values), types=types))
    assert types == {"n": None, "x": wanted}


async def test_numbers_that_no_type_holds_are_refused(groups):
    with pytest.raises(InputFailed, match=r"more than 38 digits.*--text 'x'"):
        await anext(groups(table("1e+30|0.10000000000000000001"), types={}))


async def test_all_files_are_checked_first_and_share_their_types(groups):
    assert await rows_of(groups("zip\n10115\n", "zip\n01067\n")) == [{"zip": "10115"}, {"zip": "01067"}]
    with pytest.raises(InputFailed, match=r"1\.csv: line 4 looks like a row of totals"):
        await anext(groups(HEADER + DATA, HEADER + DATA + "Sum,25,8\n"))


async def test_a_row_that_is_too_large_only_as_json_is_refused_first(groups):
    with pytest.raises(InputFailed, match="line 4: the message has 47 bytes"):
        await anext(groups(HEADER + DATA + "Vancouver,10,20\n", message_bytes_max=45))


async def test_a_pipe_that_stays_open_is_sent_with_the_types_of_its_first_rows(monkeypatch):
    monkeypatch.setattr(source, "PIPE_WAIT_S", 0.01)
    reading, writing = os.pipe()
    try:
        os.write(writing, (HEADER + DATA).encode())
        found = read_files([f"/dev/fd/{reading}"], Reading(Format.csv, sent_as=SentAs.json), None, False)
        assert list(map(json.loads, (await anext(found))[0])) == ROWS
        os.write(writing, b"Bern,1.5,\nGraz,warm,1\n")
        assert (await anext(found))[0] == [b'{"city":"Bern","temperature":1.5,"rain":null}']
        with pytest.raises(InputFailed, match="line 5: 'warm'"):
            await asyncio.wait_for(anext(found), 30)
    finally:
        os.close(reading)
        os.close(writing)


@pytest.mark.slow
async def test_real_flights_have_the_values_that_duckdb_reads():
    duckdb = pytest.importorskip("duckdb")
    file = Path(__file__).parents[2] / "data" / "weather-2013-01.csv.gz"
    found = read_files([str(file)], Reading(Format.csv, sent_as=SentAs.json), None, False)
    rows = [json.loads(one) async for payloads, _ in found for one in payloads]
    assert len(rows) == gzip.decompress(file.read_bytes()).count(b"\n") - 1
    wanted = duckdb.sql(f"FROM read_csv('{file}', nullstr='NA', types={{'time_hour': 'VARCHAR'}})")
    assert rows == wanted.to_arrow_table().to_pylist()


@pytest.mark.process
def test_a_file_needs_no_option_and_takes_the_types_of_its_topic(magnetar, tmp_path):
    def produce(topic, text, *options):
        (tmp_path / "rows.CSV").write_text(text)
        return magnetar.call("produce", topic, tmp_path / "rows.CSV", *options, "-s", address)

    def stored(topic):
        with client.reader(topic, stop=LATEST) as reader:
            return [one.payload[one.payload.index(b"{") :].decode() for one in reader]

    with standalone() as address, connect(address) as client:
        assert produce("items", "price,zip\n9.50,01067\n").code == produce("items", "price,zip\n2,10115\n").code == 0
        assert produce("items", "price,zip\n007,1\n").is_refused(1, "line 2: '007' in column 'price'")
        assert stored("items") == ['{"price":9.50,"zip":"01067"}', '{"price":2,"zip":"10115"}']
        fields = {"price": {"type": ["number", "null"], "maximum": 999}, "zip": {"type": "string"}}
        (tmp_path / "schema.json").write_text(json.dumps({"type": "object", "properties": fields}))
        assert magnetar.call("schemas", "register", "typed-value", tmp_path / "schema.json", "-s", address).code == 0
        assert produce("typed", "price,zip\n2,10115\n", "--schema").code == 0
        unfit = "price,zip\n1,20095\n1000,80331"
        assert produce("typed", unfit, "--schema").is_refused(1, "row 2 below the header", "price")
        options = "--format", "csv", "--as", "json", "--schema", "-s", address
        assert magnetar.call("produce", "typed", *options, input=unfit.encode()).is_refused(1, "row 2 below")
        assert magnetar.call("produce", "typed", *options, "--count", 1, input=unfit.encode()).code == 0
        assert stored("typed") == ['{"price":2,"zip":"10115"}', '{"price":1,"zip":"20095"}']
