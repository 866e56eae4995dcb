"""Topics with values that Spark and Flink are likely to change, and the comparison with a local query."""

import asyncio
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

from magnetar.client import Schema, sync
from magnetar.pipelines import read_table

TIMES = ["2025-05-01T12:00:10+00:00", "2025-05-01T00:00:10.250-03:30", "2025-05-01 12:00:10", "2025-05-01T12:00:10Z"]


def record(name, *added, **fields):
    return {"type": "record", "name": name, "fields": [*({"name": k, "type": v} for k, v in fields.items()), *added]}


def logical(type, name, **others):
    return {"type": type, "logicalType": name, **others}


async def send(client, topic, rows, schema=None):
    async with client.producer(topic, schema=schema) as producer:
        await producer.send_many(rows if schema else [json.dumps(row).encode() for row in rows])


async def publish_plain(client):
    late = {"id": 2**62 + 1, "price": 19.99, "count": 1, "items": [{"n": 0.5}], "note": 'é"\n'}
    await send(client, "plain", [*({"id": id, "price": 20, "items": [{"n": 1}]} for id in range(1000)), late])


async def publish_avro(client):
    """Publishes with two versions of a schema, of which the second renames a field and adds one."""
    fields = {
        "id": ("int", 1),
        "price": (logical("bytes", "decimal", precision=30, scale=2), Decimal("1234567890123456789012.99")),
        "seen": (["null", logical("long", "timestamp-micros")], datetime(1969, 5, 1, 1, 2, 3, 45, UTC)),
        "made": (logical("long", "timestamp-millis"), datetime(2045, 5, 1, 1, 2, 3, 4000, UTC)),
        "opens": (logical("long", "time-micros"), time(9, 0, 1, 2)),
        "kind": ({"type": "enum", "name": "Kind", "symbols": ["A", "B"]}, "B"),
        "buyer": (["null", record("Buyer", kind="Kind", weight="float")], {"kind": "A", "weight": 0.5}),
        "friends": ({"type": "array", "items": "Buyer"}, [{"kind": "B", "weight": 2.0}]),
        "tags": ({"type": "map", "values": "bytes"}, {"é": b"\0\xff"}),
        "code": (logical("string", "uuid"), UUID(int=7)),
    }
    types, row = ({name: one[at] for name, one in fields.items()} for at in (0, 1))
    await send(client, "avro", [row | {"old": "a"}], Schema.avro(json.dumps(record("Order", old="string", **types))))
    added = {"name": "day", "type": logical("int", "date"), "default": 1}
    second = record("Order", added, {"name": "new", "type": "string", "aliases": ["old"]}, **types)
    row |= {"id": 2, "seen": None, "buyer": None, "new": "b", "day": date(2025, 5, 1)}
    await send(client, "avro", [row], Schema.avro(json.dumps(second)))


async def publish_typed(client):
    properties = {
        "id": {"type": "integer"},
        "seen": {"type": "string", "format": "date-time"},
        "it is": {"type": ["string", "null"], "default": "it's"},
        "buyer": {"properties": {"age": {"type": "integer"}, "pets": {"items": {"type": "string"}}}},
        "counts": {"additionalProperties": {"type": "integer"}},
    }
    others = [{}, {"it is": None}, {"it is": "é", "buyer": {"age": 3, "pets": ["a", ""]}}, {"counts": {"a": 1}}]
    rows = [{"id": id, "seen": TIMES[id], **one} for id, one in enumerate(others)]
    await send(client, "typed", rows, Schema.json(json.dumps({"properties": properties})))


async def local_rows(address, topic, **options):
    def read():
        with sync.connect(address) as client:
            return read_table(topic, client=client, **options).to_pylist(maps_as_pydicts="strict")

    return sorted(await asyncio.to_thread(read), key=lambda row: row["id"])


def check_rows(found, wanted):
    """Compares the rows that an engine has printed with those of a local query."""
    assert isinstance(found, list), found
    assert _like(sorted(found, key=lambda row: Decimal(row["id"])), wanted) == wanted


def _like(value, wanted):
    """Parses a printed value as the type of the wanted value."""
    if value is None or wanted is None:
        return value
    if isinstance(wanted, dict | list | bool) and isinstance(value, str):
        value = json.loads(value)
    match wanted:
        case dict():
            return {name: _like(one, wanted.get(name)) for name, one in value.items() if not name.startswith("_")}
        case list():
            return [_like(*pair) for pair in zip(value, wanted, strict=True)]
        case bool() | str():
            return value
        case bytes():
            return value if isinstance(value, bytes) else bytes.fromhex(value)
        case datetime():
            parsed = datetime.fromisoformat(str(value))
            return (parsed.astimezone(UTC) if parsed.tzinfo else parsed).replace(tzinfo=wanted.tzinfo)
        case date() | time():
            return type(wanted).fromisoformat(str(value))
    return (Decimal if isinstance(wanted, int) else type(wanted))(value)
