"""Round trips of data frames that are built from generated Python values, as users build them.

Tables that are declared in Arrow types never meet the inference of pandas, Polars or pyarrow, and one table never meets
the types of an earlier one. Here each library chooses the types, and each topic gets two frames.
"""

import random
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import PurePosixPath
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

from magnetar.client import InvalidArgument, SchemaMismatch
from magnetar.pipelines import read_table, write_table

NOON = datetime(2025, 5, 1, 12, 30, 0, 123456)
BERLIN = ZoneInfo("Europe/Berlin")
ORDINARY = {
    "flag": [True, False],
    "integer": [0, -7, 2**31],
    "long": [2**53 + 1, -(2**63) + 1],
    "float": [0.1, 16777217.0, -1e300, 2.0],
    "decimal": [Decimal("19.99"), Decimal("-0.001"), Decimal("12345678901234567890.5")],
    "text": ["", "01067", "2025-05-01", "NaN", "é\n\0😀"],
    "bytes": [b"", b"\0\xff"],
    "uuid": [UUID(int=2**127 + 5), UUID(int=1)],
    "date": [date(1900, 1, 1), NOON.date()],
    "time": [time(), NOON.time()],
    "naive": [NOON, datetime(1969, 12, 31)],
    "aware": [NOON.replace(tzinfo=BERLIN), datetime(2025, 10, 26, 2, 30, tzinfo=BERLIN, fold=1)],
    "duration": [timedelta(days=-1, microseconds=1), timedelta()],
}
UNUSUAL = {
    "offset": [time(9, tzinfo=timezone(timedelta(hours=2)))],
    "huge": [2**64, 10**40],
    "path": [PurePosixPath("/a")],
}
SHAPES = {
    "plain": lambda draw, _: draw(),
    "list": lambda draw, chance: [draw() for _ in range(chance.randrange(3))],
    "dict": lambda draw, _: {"a": draw(), "n": 1},
    "dicts": lambda draw, chance: [{"a": draw()} for _ in range(chance.randrange(3))],
}


def column(chance, values, shape, rows=3):
    """The first row has a value in its innermost place, so that the column has a type."""
    first = chance.choice(values)
    found = [{"plain": first, "list": [first], "dict": {"a": first, "n": 1}, "dicts": [{"a": first}]}[shape]]
    for _ in range(rows - 1):
        found.append(SHAPES[shape](lambda: chance.choice([*values, None]), chance) if chance.random() < 0.8 else None)
    return found


def comparable(value):
    if isinstance(value, dict):
        return {name: comparable(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(comparable, value))
    if isinstance(value, datetime) and value.tzinfo:
        return value.astimezone(UTC)
    return ("flag", value) if isinstance(value, bool) else value


def check_round_trips(client, frame_of, values_of, seed, mixtures=12):
    """`frame_of` builds a frame from lists, and `values_of` returns the lists that a frame holds."""
    chance = random.Random(seed)

    def written(columns, topic, before=()):
        frame = frame_of(columns)
        write_table(topic, frame, client=client)
        return [*before, values_of(frame)]

    def check(topic, frames):
        for name, found in read_table(topic, client=client).to_pydict().items():
            wanted = [one for frame in frames for one in frame[name]]
            assert sorted(map(repr, found)) == sorted(map(repr, wanted)) or same(found, wanted), (
                seed,
                name,
                found,
                wanted,
            )

    topic, shapes = f"t{uuid4().hex}", {name: chance.choice(list(SHAPES)) for name in ORDINARY} | {"uuid": "plain"}
    frames = written({name: column(chance, ORDINARY[name], shapes[name]) for name in ORDINARY}, topic)
    check(topic, frames)
    later = {name: column(chance, ORDINARY[name], shapes[name]) for name in ORDINARY}
    later |= {name: [[], None, []] for name in ORDINARY if shapes[name] in ("list", "dicts") and chance.random() < 0.5}
    check(topic, written(later, topic, frames))

    kinds = list((ORDINARY | UNUSUAL).values())
    for _ in range(mixtures):
        at, shape = chance.randrange(len(kinds)), chance.choice(list(SHAPES))
        parts = [column(chance, one, shape, 2) for one in (kinds[at], kinds[at - chance.randint(1, 3)])]
        chance.shuffle(parts)
        topic, frames = f"t{uuid4().hex}", []
        for part in chance.choice([parts, [parts[0] + parts[1]]]):
            try:
                frame = frame_of({"x": part})
            except BaseException as error:  # Polars refuses some mixtures itself, also with a panic.
                if isinstance(error, KeyboardInterrupt):
                    raise
                continue
            try:
                write_table(topic, frame, client=client)
            except InvalidArgument, SchemaMismatch:
                continue
            frames.append(values_of(frame))
        if frames:
            check(topic, frames)


def same(found, wanted):
    """Rows keep their order only within a shard."""
    rest = comparable(found)
    for one in comparable(wanted):
        if one not in rest:
            return False
        rest.remove(one)
    return not rest
