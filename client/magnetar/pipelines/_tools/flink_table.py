"""Builds the CREATE TABLE statement with which Flink reads the same values from a topic as a pipeline.

Pure: this module does no I/O.
"""

import json

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.evolution.mirrored import TABLE
from magnetar.pipelines._tools.engine_columns import KEY, PAYLOAD, TIME, literal, quoted
from magnetar.pipelines._tools.engine_topic import EngineTopic
from magnetar.pipelines._tools.flink_avro import AvroColumns
from magnetar.pipelines._tools.flink_json import FlinkColumns, json_columns


def flink_table(
    topic: EngineTopic,
    time: str | None,
    kafka: str,
    registry: str = "",
    *,
    by_key: bool | None = None,
    checks_fields: bool | None = None,
) -> str:
    """Returns the statements that create a table for a topic, and a view if the rows must be filtered or checked.

    Args:
        time: The column that holds the event time, or None to use the time of the message.
        kafka: The address at which a broker accepts Kafka clients.
        registry: The URL of the schema registry, which Flink needs for Avro.
        by_key: Whether the table has only the newest row of each message key, as it does by default for a table.
        checks_fields: Whether a field that the table lacks fails the job. By default, it does only with a schema.

    Raises:
        InvalidArgument: Flink cannot read the values exactly, or `time` is not a column with times.
    """
    types = topic.columns.types
    if time is not None and types.get(time) not in ("VARCHAR", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE"):
        raise InvalidArgument(
            f"the time must be a timestamp or a column with ISO 8601 text (column=`{time}` type=`{types.get(time)}` "
            f"columns=`{', '.join(types)}`)"
        )
    names = [*types]
    checks_fields = bool(topic.schemas) if checks_fields is None else checks_fields
    columns, format, converted = _columns_and_format(topic, time, registry, checks_fields=checks_fields)
    if format["format"] == "raw":
        names.append(PAYLOAD)
    options = {"connector": "kafka", "topic": topic.name, "properties.bootstrap.servers": kafka}
    if time is None:
        names.append(time := TIME)
        columns.append(f"{quoted(TIME)} TIMESTAMP_LTZ(3) METADATA FROM 'timestamp' VIRTUAL")
    if (topic.is_table or topic.columns.shape.source_type == TABLE) if by_key is None else by_key:
        names.append(KEY)
        columns += [f"{quoted(KEY)} STRING", f"PRIMARY KEY ({quoted(KEY)}) NOT ENFORCED"]
        options |= {"connector": "upsert-kafka", "key.format": "raw", "value.fields-include": "EXCEPT_KEY"}
        options |= {f"value.{name}": value for name, value in format.items()}
    else:
        options |= {"scan.startup.mode": "earliest-offset", **format}
    columns.append(f"WATERMARK FOR {quoted(time)} AS {quoted(time)} - INTERVAL '10' SECOND")
    options["properties.isolation.level"] = "read_committed"
    listed = ",\n".join(f"  {literal(name)} = {literal(value)}" for name, value in options.items())
    definition = "(\n  " + ",\n  ".join(columns) + f"\n) WITH (\n{listed}\n);"
    messages = quoted(f"{topic.name}$messages")
    # Unlike the other formats, `raw` reads a deletion as a row of NULLs.
    where = f" WHERE CAST({quoted(PAYLOAD)} AS STRING) NOT IN ('', 'null')" if options.get("format") == "raw" else ""
    if converted:
        selected = (f"{converted[name]} AS {quoted(name)}" if name in converted else quoted(name) for name in names)
        rows = "SELECT\n  " + ",\n  ".join(selected) + f"\nFROM {messages}{where}"
    elif where:
        rows = f"SELECT * FROM {messages}{where}"
    else:
        return f"CREATE TABLE {quoted(topic.name)} {definition}"
    return f"CREATE TABLE {messages} {definition}\nCREATE VIEW {quoted(topic.name)} AS {rows};"


def _columns_and_format(topic: EngineTopic, time: str | None, registry: str, *, checks_fields: bool) -> FlinkColumns:
    formats = {schema.type for schema, _ in topic.schemas.values()} | {"JSON" for one in topic.rows if one.sent is None}
    if formats <= {"JSON"}:
        return json_columns(topic, time, checks_fields=checks_fields)
    if formats != {"AVRO"}:
        raise InvalidArgument(
            "Flink can read a topic only if all messages are JSON or all are Avro: copy it to a topic of JSON with a "
            f"pipeline (topic=`{topic.name}` formats=`{', '.join(sorted(formats))}`)"
        )
    if topic.columns.fixed:
        raise InvalidArgument("an Avro schema determines all types in Flink: leave out --column, and cast in the query")
    columns, reader = AvroColumns(*[*topic.schemas.values()][-1]).columns(time)
    if checks_fields:  # Flink fetches the schema of each message, and this path refuses a schema with new fields.
        pinned = "-".join(map(str, topic.schemas))
        registry = ",".join(f"{one.strip().rstrip('/')}/pinned/{pinned}" for one in registry.split(","))
    options = {"url": registry, "schema": json.dumps(reader, separators=(",", ":"))}
    format = {"format": "avro-confluent"} | {f"avro-confluent.{name}": one for name, one in options.items()}
    return FlinkColumns(columns, format, {})
