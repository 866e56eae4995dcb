"""Writes `wire/kafka/tables.py` from the message definitions in the jar `org.apache.kafka:kafka-clients`.

`make kafka-tables` fetches the jar and runs this.
"""

import json
import re
import sys
import zipfile
from typing import Any

OFFERED = {
    "Produce": (0, 12),
    "Fetch": (4, 17),
    "ListOffsets": (1, 10),
    "Metadata": (0, 13),
    "OffsetCommit": (2, 9),
    "OffsetFetch": (1, 9),
    "FindCoordinator": (0, 3),
    "JoinGroup": (0, 7),
    "Heartbeat": (0, 4),
    "LeaveGroup": (0, 4),
    "SyncGroup": (0, 5),
    "DescribeGroups": (0, 5),
    "ListGroups": (0, 5),
    "SaslHandshake": (0, 1),
    "ApiVersions": (0, 4),
    "CreateTopics": (1, 7),  # Faust sends version 1 if its aiokafka is older than 0.13.
    "DeleteTopics": (1, 6),
    "DeleteRecords": (0, 2),
    "InitProducerId": (0, 5),
    "DescribeAcls": (0, 3),
    "DescribeConfigs": (1, 4),
    "AlterConfigs": (0, 2),
    "DescribeLogDirs": (1, 4),
    "SaslAuthenticate": (0, 2),
    "CreatePartitions": (0, 3),
    "DeleteGroups": (0, 2),
    "IncrementalAlterConfigs": (0, 1),
    "ListPartitionReassignments": (0, 0),
    "OffsetDelete": (0, 0),
    "DescribeCluster": (0, 2),
    "ConsumerGroupHeartbeat": (0, 1),
    "ConsumerGroupDescribe": (0, 1),
    "OffsetForLeaderEpoch": (0, 4),
    "AddPartitionsToTxn": (0, 3),
    "AddOffsetsToTxn": (0, 4),
    "EndTxn": (0, 5),
    "TxnOffsetCommit": (0, 5),
    "CreateAcls": (0, 3),
    "DeleteAcls": (0, 3),
    "AlterReplicaLogDirs": (0, 2),
    "CreateDelegationToken": (0, 3),
    "RenewDelegationToken": (0, 2),
    "ExpireDelegationToken": (0, 2),
    "DescribeDelegationToken": (0, 3),
    "ElectLeaders": (0, 2),
    "AlterPartitionReassignments": (0, 0),
    "DescribeClientQuotas": (0, 1),
    "AlterClientQuotas": (0, 1),
    "DescribeUserScramCredentials": (0, 0),
    "AlterUserScramCredentials": (0, 0),
    "DescribeQuorum": (0, 2),
    "UpdateFeatures": (0, 2),
    "DescribeProducers": (0, 0),
    "UnregisterBroker": (0, 0),
    "DescribeTransactions": (0, 0),
    "ListTransactions": (0, 1),
    "ShareGroupHeartbeat": (1, 1),
}
"""The lowest and highest version of each API.

The highest versions are those of Kafka 4.0, because some clients infer the broker's release from the versions of a few
APIs, or have the release as a setting, and then expect every API version of that release.
"""

DOCSTRING = '''"""Kafka's messages by API key. Pure. `make kafka-tables` generates them from its jar of clients."""
'''
ANY = 32767
FIXED = {"bool", "int8", "int16", "uint16", "int32", "uint32", "int64", "float64", "uuid"}
ZEROS = {"bool": False, "string": "", "bytes": b"", "uuid": bytes(16)}
NAMES = {"ThrottleTimeMs": 0, "ErrorCode": 0, "RecordErrors": [], "OfflineReplicas": [], "IsFenced": False}
"""The fields that may be omitted although their definition has no default."""


def versions(text: str | None) -> tuple[int, int] | None:
    """Parses a version range such as `3`, `3-5` or `3+`."""
    if text is None or text == "none":
        return None
    first, _, last = text.rstrip("+").partition("-")
    return int(first), ANY if text.endswith("+") else int(last or first)


def snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower()


def default(definition: dict[str, Any], nullable: bool) -> object:
    """Returns the value of an omitted field, or `...` if the field is required."""
    kind, text = definition["type"], definition.get("default")
    if text in ("null", None) and nullable:
        return None
    if text is None:
        if "taggedVersions" in definition:
            return [] if kind.startswith("[]") else ZEROS.get(kind, 0 if kind in FIXED else None)
        return bytes(16) if kind == "uuid" else NAMES.get(definition["name"], ...)
    if kind == "bool":
        return str(text) == "true"
    return str(text) if kind == "string" else int(str(text), 0)


def field(definition: dict[str, Any], structures: dict[str, Any], lowest: int, highest: int) -> str | None:
    """Returns the source text of a field, or None if no supported version has the field."""
    present = versions(definition["versions"])
    assert present is not None
    if present[0] > highest or present[1] < lowest:
        return None
    kind = definition["type"]
    array, element = kind.startswith("[]"), kind.removeprefix("[]")
    parts = definition.get("fields") or structures.get(element)
    arguments = [repr(snake_case(definition["name"])), repr(("[]" if array else "") + ("struct" if parts else element))]
    nullable, tagged = versions(definition.get("nullableVersions")), versions(definition.get("taggedVersions"))
    if present[0] > lowest:
        arguments.append(f"first={present[0]}")
    if present[1] < highest:
        arguments.append(f"last={present[1]}")
    if nullable is not None and nullable[0] <= highest:
        assert nullable[1] >= min(present[1], highest), definition
        arguments.append(f"nullable_from={nullable[0]}")
    if tagged is not None:
        assert tagged[0] <= max(present[0], lowest), definition
        arguments.append(f"tag={definition['tag']}")
    value = default(definition, nullable is not None)
    if value is not ...:
        arguments.append(f"default={value!r}")
    if parts:
        arguments.append(f"fields={fields(parts, structures, lowest, highest)}")
    return f"Field({', '.join(arguments)})"


def fields(definitions: list[dict[str, Any]], structures: dict[str, Any], lowest: int, highest: int) -> str:
    found = [field(definition, structures, lowest, highest) for definition in definitions]
    return "(" + "".join(f"{text}, " for text in found if text is not None) + ")"


def message(jar: zipfile.ZipFile, name: str) -> dict[str, Any]:
    text = jar.read(f"common/message/{name}.json").decode()
    found: dict[str, Any] = json.loads(re.sub(r"^\s*//.*$", "", text, flags=re.MULTILINE))
    return found


def api(jar: zipfile.ZipFile, name: str, lowest: int, highest: int) -> tuple[int, str]:
    request, response = message(jar, f"{name}Request"), message(jar, f"{name}Response")
    sides = []
    for side in (request, response):
        structures = {structure["name"]: structure["fields"] for structure in side.get("commonStructs", ())}
        sides.append(fields(side["fields"], structures, lowest, highest))
    flexible = versions(request["flexibleVersions"])
    assert flexible == versions(response["flexibleVersions"]), name
    first = ANY if flexible is None else flexible[0]
    key = request["apiKey"]
    return key, f"{key}: Messages({name!r}, {lowest}, {highest}, {first}, {sides[0]}, {sides[1]}),"


def main(path: str) -> None:
    with zipfile.ZipFile(path) as jar:
        found = sorted(api(jar, name, *offered) for name, offered in OFFERED.items())
    print(DOCSTRING)
    print("from magnetar.wire.kafka.fields import Field, Messages\n")
    print("MESSAGES = {", *(text for _, text in found), "}", sep="\n")


if __name__ == "__main__":
    main(sys.argv[1])
