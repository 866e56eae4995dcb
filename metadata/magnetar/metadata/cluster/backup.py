"""The format of a metadata backup, and the changes that a restore makes to the records.

The file is compressed with gzip and consists of JSON lines: a header, `[key, value in base64]` for each record in key
order, and a trailer with the record count. Leased keys are omitted, because their holders register again. So are the
records of when brokers were last seen.

A restored store holds an earlier state than bookies, brokers and clients remember, and the ids and epochs that were
allocated after the backup must not be allocated again. A restore therefore makes these changes:

| what | change | what would happen otherwise |
|---|---|---|
| id counters | increased by IDS_SKIPPED | a new ledger would get the id of a ledger that is missing from the backup |
| the next schema id | increased by SMALL_IDS_SKIPPED | messages that refer to a lost schema would be read with a new schema |
| epochs of shards, layouts and named producers | increased by EPOCHS_SKIPPED | bookies and clients that have seen higher epochs would reject the restored epochs |
| `lost_ends` of shards | increased by EPOCHS_SKIPPED | consumers would mistake new messages for lost messages that they had already received at the same offsets |
| `restored_ends` of shards | one item is added | Kafka groups would skip new messages that have the offsets of lost ones |
| records of open ledgers | all bookies are listed as possible members | if the writer replaced bookies, entries stored only on the new bookies would be dropped |
| the cluster's feature level | raised to this version's level, if that is higher | older servers would misread newer formats that may be stored |
| the last use of each subscription | reset to unknown | subscriptions used since the backup would be deleted as unused |
| topics, peers and replicated namespaces | marked as diverged or restored | a peer would skip new messages that have the offsets of lost ones, and both clusters could be the primary |
| sessions of owners | raised to SESSIONS_FROM | a new store counts revisions from 1, and could give a broker the session of an old owner |

Subscription seeks are also numbered. `txns/subscriptions.py` derives the next seek number from the layout epoch.

The same backup may be restored again after servers have used the numbers from the first restore. The amounts above
therefore grow with each minute that has passed since the backup, so a later restore starts at higher numbers than an
earlier restore did. That is not enough if the later restore uses a newer backup. A restore therefore also passes the
numbers that it finds in the archives (`backup_archives.py`). If the bookies have seen still higher numbers, they
ask for a restore with a higher *generation*, which is the ledger counter divided by IDS_SKIPPED.

Pure: this module does no I/O.
"""  # noqa: E501 - a row of a table is one line

import base64
import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, replace

from magnetar.metadata.cluster.ids import FIRST_ID
from magnetar.metadata.model.codec import (
    decode_counter,
    decode_ledger,
    decode_producer,
    decode_shard,
    decode_subscription,
    decode_topic,
    encode_counter,
    encode_ledger,
    encode_producer,
    encode_shard,
    encode_subscription,
    encode_topic,
)
from magnetar.metadata.model.geo_codec import decode_namespace, decode_peer, encode_namespace, encode_peer
from magnetar.metadata.model.geo_records import as_restored
from magnetar.metadata.model.keyspace import (
    COUNTER_KAFKA_NODE,
    COUNTER_KAFKA_PRODUCER,
    COUNTER_LEDGER,
    COUNTER_SHARD,
    COUNTER_SUBSCRIPTION,
    KeyKind,
    Keyspace,
)
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import EPOCHS_SKIPPED, IDS_SKIPPED
from magnetar.metadata.model.restored_ends import with_restore

FORMAT = 1
LINE_BYTES_MAX = 4 << 20
"""The maximum line length, which fits a record with the largest value that a metadata store accepts."""
SMALL_IDS_SKIPPED = 1 << 20
"""The number of schema ids and Kafka node ids that a restore skips.

It is much smaller than IDS_SKIPPED, because clients have only 31 bits for these ids.
"""
SMALL_IDS_SKIPPED_AGAIN = 16
"""The number of additional schema ids and Kafka node ids to skip for each minute of the backup's age."""
SKIP_AGAIN_US = 60_000_000
SESSIONS_FROM = 1 << 62
COUNTERS = (COUNTER_SHARD, COUNTER_LEDGER, COUNTER_SUBSCRIPTION, COUNTER_KAFKA_NODE, COUNTER_KAFKA_PRODUCER)

Record = tuple[str, bytes]
"""One record of the metadata store, as its key and its value."""


class BackupUnusable(ValueError):
    """The file is not a backup, or is incomplete."""


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """The first line of a backup.

    Attributes:
        cluster: The name of the cluster.
        revision: The metadata store revision at which all records were read.
        copied_us: When the backup was made.
        version: The version of the command that made the backup.
        instance: The cluster's instance id, which distinguishes clusters with the same name.
        keep_deleted_s: How long all bookies kept deleted ledgers when the backup was made, or 0 if that is not known.
    """

    cluster: str
    revision: int
    copied_us: int
    version: str
    instance: str = ""
    keep_deleted_s: int = 0

    def is_covered(self, now_us: int) -> bool:
        """Returns whether the bookies still have every ledger that the backup lists."""
        return 0 <= now_us - self.copied_us < self.keep_deleted_s * 1_000_000


def header_line(header: BackupHeader) -> bytes:
    return _line({"magnetar_backup": FORMAT, **asdict(header)})


def record_line(record: Record) -> bytes:
    return _line([record[0], base64.b64encode(record[1]).decode()])


def end_line(records: int) -> bytes:
    return _line({"records": records})


def _line(content: object) -> bytes:
    return json.dumps(content, separators=(",", ":")).encode() + b"\n"


def parse_header(line: bytes) -> BackupHeader:
    """Parses the first line of a backup. Raises BackupUnusable."""
    found = _parsed(line)
    if not isinstance(found, dict) or "magnetar_backup" not in found:
        raise BackupUnusable("the file was not created by `magnetar cluster backup`")
    if found.pop("magnetar_backup") != FORMAT:
        raise BackupUnusable(
            f"a newer version made this backup: restore it with that version (version=`{found.get('version')}`)"
        )
    try:
        return BackupHeader(**found)
    except TypeError:
        raise BackupUnusable("the header of the backup is damaged: use another backup") from None


def parse_records(keyspace: Keyspace, lines: Iterable[bytes]) -> Iterator[Record]:
    """Yields the records after the header.

    Raises:
        BackupUnusable: The backup is damaged or incomplete. This may be detected only after the last record.
    """
    count, last = 0, ""
    ended = False
    for line in lines:
        found = _parsed(line)
        if ended:
            raise BackupUnusable("the backup has extra data after its end marker")
        if found == {"records": count}:
            ended = True
            continue
        match found:
            case [str(key), str(value)] if key > last and key.startswith(keyspace.root):
                count, last = count + 1, key
                yield key, _decoded(value)
            case _:
                raise BackupUnusable(f"a record of the backup is damaged (records=`{count}`)")
    if not ended:
        raise BackupUnusable(f"the backup is truncated (records=`{count}`)")


def _parsed(line: bytes) -> object:
    try:
        return json.loads(line)
    except ValueError:
        raise BackupUnusable("the file was not created by `magnetar cluster backup`, or it is damaged") from None


def _decoded(value: str) -> bytes:
    try:
        return base64.b64decode(value, validate=True)
    except ValueError:
        raise BackupUnusable("a record of the backup is damaged") from None


# What a restore changes.


def skips(header: BackupHeader, now_us: int) -> int:
    """Returns the multiplier for the amounts that a restore adds to ids and epochs: 1 + the backup's age in minutes."""
    return 1 + max(0, now_us - header.copied_us) // SKIP_AGAIN_US


def first_records(keyspace: Keyspace, skips: int = 1) -> dict[str, bytes]:
    """Returns the counters and the feature level to restore if the backup lacks them.

    These counters are advanced like the others, because their first ids may have been allocated since the backup.
    """
    counters = {keyspace.counter(name): _skipped(name, FIRST_ID, skips) for name in COUNTERS}
    level = encode_counter(NEWEST_LEVEL)
    return {**counters, keyspace.schema_next(): _skipped_few(FIRST_ID, skips), keyspace.level(): level}


def restored(
    keyspace: Keyspace, record: Record, bookies: Iterable[str] = (), skips: int = 1, *, is_exact: bool = False
) -> Record:
    """Returns the record as a restore stores it. `bookies` lists all bookies of the cluster.

    After an exact rebuild, consumers can still acknowledge the messages that they received before it, and named
    producers are not fenced.

    Raises BackupUnusable or UnknownKey.
    """
    epochs = EPOCHS_SKIPPED * skips
    key, value = record
    kind, parts = keyspace.parse(key)
    try:
        match kind:
            case KeyKind.COUNTER:
                value = _skipped(str(parts[0]), decode_counter(value), skips)
            case KeyKind.LEVEL:
                value = encode_counter(max(decode_counter(value), NEWEST_LEVEL))
            case KeyKind.SCHEMA_NEXT:
                value = _skipped_few(decode_counter(value), skips)
            case KeyKind.SHARD:
                shard = decode_shard(value)
                owner = shard.owner and replace(shard.owner, session=shard.owner.session | SESSIONS_FROM)
                shard = replace(shard, restored_ends=with_restore(shard.restored_ends, skips))
                shard = replace(shard, kept_ends=shard.kept_ends + epochs) if is_exact else shard
                lost_ends = shard.lost_ends + epochs
                value = encode_shard(replace(shard, epoch=shard.epoch + epochs, owner=owner, lost_ends=lost_ends))
            case KeyKind.SHARD_LEDGER:
                value = encode_ledger(replace(decode_ledger(value), possible_bookies=tuple(bookies)))
            case KeyKind.TOPIC:
                topic = decode_topic(value)
                link = replace(topic.geo, is_diverged=True)
                value = encode_topic(replace(topic, layout_epoch=topic.layout_epoch + epochs, geo=link))
            case KeyKind.GEO_PEER:
                value = encode_peer(replace(decode_peer(value), is_restored=True))
            case KeyKind.GEO_NAMESPACE:
                value = encode_namespace(as_restored(decode_namespace(value)))
            case KeyKind.SUBSCRIPTION:
                value = encode_subscription(replace(decode_subscription(value), used_us=0))
            case KeyKind.PRODUCER if not is_exact:
                producer = decode_producer(value)
                value = encode_producer(replace(producer, epoch=producer.epoch + epochs))
            case KeyKind.OWNED:
                session, shard_id = keyspace.parse_owned(key)
                key = keyspace.owned(replace(session, session=session.session | SESSIONS_FROM), shard_id)
            case _:
                pass
    except ValueError as damage:
        raise BackupUnusable(f"a record of the backup is damaged (key=`{key}` reason=`{damage}`)") from None
    return key, value


def _skipped(counter: str, value: int, skips: int) -> bytes:
    return _skipped_few(value, skips) if counter == COUNTER_KAFKA_NODE else encode_counter(value + IDS_SKIPPED * skips)


def _skipped_few(value: int, skips: int) -> bytes:
    return encode_counter(value + SMALL_IDS_SKIPPED + SMALL_IDS_SKIPPED_AGAIN * (skips - 1))
