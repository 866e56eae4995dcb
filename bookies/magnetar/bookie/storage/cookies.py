"""A bookie's identity: a cookie that is stored both in the metadata store and in the data directory.

A bookie with a known id and an empty directory would respond "no such entry" for entries that it had acknowledged, and
a recovery would drop those entries. A bookie therefore starts only if the two cookies agree:

| Metadata store | Data directory | Result |
|---|---|---|
| no cookie | empty | The bookie is new. It writes its cookie to the directory, then to the metadata store. |
| no cookie | a pending cookie | The bookie continues. The process died between the two writes. |
| no cookie | a cookie | Startup fails. The bookie was decommissioned, or the directory belongs to another cluster. |
| a cookie | no cookie | Startup fails. The disk was lost or swapped. |
| marked as repaired | empty | The bookie starts with an incomplete store. |
| a cookie | the same cookie | The bookie starts. |
| a cookie | a different cookie | Startup fails. |
| marked as repaired | a cookie | The bookie starts with an incomplete store, which may have the last copies. |

Metadata that was restored from a backup is an exception. It lacks the cookies of bookies that joined after the backup,
and it has outdated cookies for bookies whose disks were replaced since. The directories of these bookies may hold the
only copies of messages, so the bookies are allowed to start, and their cookies are written again. A bookie that joined
later is trusted like those that the backup lists, because a directory that has replaced a lost one records that itself.
If the backup names another directory or a lost one, nothing shows which is newer, so the store counts as incomplete.

The exception ends when the operator accepts the loss of the data that the restored metadata does not know about. From
then on it applies only to the bookies that were named in the restore (JOINED_LATER), because topics are still waiting
for their data.

An incomplete store may lack durable entries and fences for any ledger id below the ledger floor, which is the value of
the cluster's ledger counter when the loss was detected. For these ledgers, the bookie responds UNKNOWN instead of "no
such entry" and rejects ordinary adds. The floor remains after the copies have been restored, because fences may still
be missing. A second record stores the ledger id below which the scrub has found every missing entry and created a task
to copy it from another bookie.
"""

import asyncio
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import structlog

from magnetar.bookie.storage.entry_store import EntryStore, GroupWrites, LedgerMark, StoreDamaged
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import (
    DamagedRecord,
    decode_cookie,
    decode_counter,
    decode_restored,
    encode_cookie,
    encode_counter,
)
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, Keyspace
from magnetar.metadata.model.records import EPOCHS_SKIPPED, IDS_SKIPPED, JOINED_LATER, REPAIRED, Cookie
from magnetar.metadata.store import KeyValue, MetadataStore, Put, absent, unchanged
from magnetar.node.registration import EXPIRY_S, RETRY_S

_COOKIE = "cookie"
_STAMPED = "stamped"
_INCOMPLETE_BELOW = "limbo_floor"
GAPS_KNOWN_BELOW = "gaps_known_below"
"""The keys of the records that the store keeps about the bookie itself."""

LOST_METADATA = (
    "the metadata is lost, or the directory belongs to another cluster, and the bookie has no usable copy of it: check "
    "the setting `metadata`, or run `magnetar cluster restore` with a backup, or with --from-bookies and another bookie"
)
OLD_METADATA = (
    "the metadata is older than this bookie's data, as after a return to a snapshot: empty the store and run `magnetar "
    "cluster restore --from-bookies`, or if the bookies have no copy of it, stop all brokers and bookies, run "
    "`magnetar cluster backup`, and restore that file into an empty store with `magnetar cluster restore "
    "--accept-loss`"
)

log = structlog.get_logger("magnetar.bookie")


class BookieStartError(Exception):
    """The bookie cannot start. The message gives the cause and the remedy in one line."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A bookie's cookie, and what is known about the completeness of its store.

    Attributes:
        incomplete_below: Entries of ledgers with lower ids may be missing from the store. 0 if none are missing.
        gaps_known: Whether every missing entry has a copy task.
    """

    cookie: Cookie
    incomplete_below: int
    gaps_known: bool


async def establish_identity(
    entries: EntryStore, metadata: MetadataStore, keyspace: Keyspace, bookie_id: str, *, is_reverted: bool = False
) -> Identity:
    """Compares the cookies, or writes them for a new bookie. Returns once the identity and ledger floor are durable.

    `is_reverted` says that the directory has returned to an earlier state, which makes the store incomplete.

    Raises:
        BookieStartError: The bookie must not start.
        MetadataUnavailable: The metadata store is unavailable. The next start resumes where this one stopped.
    """
    try:
        return await _establish(entries, metadata, keyspace, bookie_id, is_reverted)
    except DamagedRecord as damage:
        raise BookieStartError(
            f"the bookie's cookie or the ledger counter is damaged: {damage}; restore the metadata store"
        ) from damage


async def _establish(
    entries: EntryStore, metadata: MetadataStore, keyspace: Keyspace, bookie_id: str, is_reverted: bool
) -> Identity:
    if _COOKIE in entries.meta and await metadata.get(keyspace.instance()) is None:
        raise BookieStartError(LOST_METADATA)  # A new cluster in the store would block the restore.
    instance_id = await cluster_instance(metadata, keyspace)
    known = await metadata.get(keyspace.cookie(bookie_id))
    registered = None if known is None else decode_cookie(known.value)
    local = decode_cookie(entries.meta[_COOKIE]) if _COOKIE in entries.meta else None
    _check_instance(instance_id, local, registered)
    meta: dict[str, bytes] = {}
    repaired = False
    if local is None:
        repaired = _check_unstamped(entries, registered, bookie_id)
        local = Cookie(bookie_id, instance_id, keyspace.cluster, uuid.uuid4().hex)
        meta[_COOKIE] = encode_cookie(local)
    pending = _STAMPED not in entries.meta
    is_outdated = registered is None or registered.directory_id != local.directory_id
    is_expected = registered is not None and registered.directory_id in (JOINED_LATER, REPAIRED)
    may_rejoin = is_outdated and not pending
    rejoins = may_rejoin and (is_expected or await metadata.get(keyspace.restored()) is not None)
    had_another = rejoins and registered is not None and registered.directory_id != JOINED_LATER
    if repaired or had_another or entries.incomplete or (is_reverted and not pending):
        floor = max(_stored_floor(entries), await _ledger_counter(metadata, keyspace))
        meta[_INCOMPLETE_BELOW] = encode_counter(floor)
        meta[GAPS_KNOWN_BELOW] = b""
    _check_pair(local, None if rejoins else registered, pending or rejoins, bookie_id)
    if entries.incomplete:
        log.warning("the store may have lost entries", bookie=bookie_id, reason=entries.incomplete)
    if meta:
        await entries.commit(GroupWrites(meta=meta))
    if pending or rejoins:
        await _stamp_metadata(metadata, keyspace, local, known)
        await entries.commit(GroupWrites(meta={_STAMPED: b"1"}))
    floor = _stored_floor(entries)
    return Identity(local, floor, gaps_known=floor == _stored_floor(entries, GAPS_KNOWN_BELOW))


def _check_instance(instance_id: str, local: Cookie | None, registered: Cookie | None) -> None:
    for source, cookie in (("data directory", local), ("metadata store", registered)):
        if cookie is not None and cookie.instance_id != instance_id:
            raise BookieStartError(
                f"the cookie in the {source} belongs to another cluster: cookie=`{cookie.instance_id}` "
                f"cluster=`{instance_id}`; use a metadata store and a data directory of the same cluster, or "
                "`magnetar cluster restore` if the metadata was lost"
            )


def _check_unstamped(entries: EntryStore, registered: Cookie | None, bookie_id: str) -> bool:
    """Checks a directory without a cookie. Returns True if the directory replaces a disk that was declared lost, and
    False for a new bookie.

    Raises BookieStartError if the store is not empty or the bookie has another directory.
    """
    if not entries.empty:
        raise BookieStartError(
            "the data directory has a store without a cookie (the bookie's identity record): it is damaged or does "
            f"not belong to this bookie; use another directory (id=`{bookie_id}`)"
        )
    if registered is not None and registered.directory_id != REPAIRED:
        raise BookieStartError(
            f"the data directory is empty, but bookie `{bookie_id}` is registered with another directory, or its disk "
            f"was lost or swapped; mount the right disk, run `magnetar bookies forget-disk {bookie_id}` if it is lost "
            f"and other bookies have the data (standalone: --repair-bookie {bookie_id}), or choose another id"
        )
    return registered is not None


def _check_pair(local: Cookie, registered: Cookie | None, pending: bool, bookie_id: str) -> None:
    if local.bookie_id != bookie_id:
        raise BookieStartError(
            f"the data directory belongs to bookie `{local.bookie_id}`, not to `{bookie_id}`; use its own directory"
        )
    if registered is None and not pending:
        raise BookieStartError(
            f"the data directory was used before, but the metadata store knows no bookie `{bookie_id}`: the store was "
            "replaced, or restored from an older backup, or the bookie was decommissioned; start the bookie with an "
            "empty directory"
        )
    if registered is not None and registered != local and not (pending and registered.directory_id == REPAIRED):
        raise BookieStartError(
            f"bookie `{bookie_id}` has another data directory: expected=`{registered.directory_id}` "
            f"found=`{local.directory_id}`; use its own directory or another id"
        )


async def _stamp_metadata(metadata: MetadataStore, keyspace: Keyspace, cookie: Cookie, known: KeyValue | None) -> None:
    key = keyspace.cookie(cookie.bookie_id)
    compare = absent(key) if known is None else unchanged(key, known.mod_revision)
    wanted = encode_cookie(cookie)
    result = await metadata.txn([compare], [Put(key, wanted)])
    if not result.succeeded:
        found = await metadata.get(key)
        if found is None or found.value != wanted:
            raise BookieStartError(
                f"another process registered bookie `{cookie.bookie_id}` at the same time; use another id"
            )


async def check_metadata_age(entries: EntryStore, metadata: MetadataStore, keyspace: Keyspace) -> None:
    """Raises BookieStartError if the store has a ledger whose id the metadata has not allocated yet.

    The metadata then comes from an older snapshot. The bookie would delete the newer ledgers, and reject the ledgers
    that get their ids again. A restore that has chosen lower numbers than an earlier restore is refused too.
    """
    try:
        marks = await entries.marks()
        counter = await _ledger_counter(metadata, keyspace)
        if (restored := await metadata.get(keyspace.restored())) is not None:
            _check_generation(marks, counter, is_in_use=counter != decode_restored(restored.value).ledgers_below)
    except StoreDamaged, DamagedRecord:
        return  # The garbage collector reports the damage, and deletes nothing.
    if any(one >= counter and one // IDS_SKIPPED == counter // IDS_SKIPPED for one, _ in marks):
        raise BookieStartError(f"{OLD_METADATA} (next_ledger=`{counter}`)")


def _check_generation(marks: Sequence[tuple[int, LedgerMark]], counter: int, *, is_in_use: bool) -> None:
    """Raises BookieStartError if an earlier restore has used higher ids or epochs than the restored metadata has.

    The bookie would delete the ledgers with those ids, and brokers could never recover the ledgers with those epochs.
    A cluster that has created ledgers since the restore may be working, so it is stopped only to prevent deletions.
    """
    own = counter // IDS_SKIPPED
    seen = max((max(one // IDS_SKIPPED, mark.epoch // EPOCHS_SKIPPED) for one, mark in marks), default=0)
    if seen > own and (not is_in_use or any(mark.stored and one // IDS_SKIPPED > own for one, mark in marks)):
        raise BookieStartError(
            "an earlier restore has used higher ids than the last one: stop all brokers and bookies, run `magnetar "
            "cluster backup`, and restore that file into an empty store with `magnetar cluster restore --generation "
            f"{seen + 1} --accept-loss` (generation=`{own}`)"
        )


async def replace_directory(
    entries: EntryStore, metadata: MetadataStore, keyspace: Keyspace, bookie_id: str, lease_s: float
) -> None:
    """Declares the bookie's former directory lost, so that this one can replace it.

    Raises BookieStartError if this directory was used before, or if the bookie is running with another one. Either
    directory may hold the only copies of messages.
    """
    if _STAMPED in entries.meta:
        raise BookieStartError(
            "--repair-bookie needs an empty data directory, and has changed nothing: start without the option, or "
            f"move the directory away if its data is lost (id=`{bookie_id}`)"
        )
    # The session of a killed bookie lasts until its lease expires, and a store may grant a longer lease than requested.
    now = asyncio.get_running_loop().time
    deadline = now() + 2 * (lease_s + EXPIRY_S)
    while await metadata.get(keyspace.bookie(bookie_id)) is not None:
        if now() >= deadline:
            raise BookieStartError(
                f"the bookie is running, so its disk is not lost: stop it first, or correct the id (id=`{bookie_id}`)"
            )
        await asyncio.sleep(RETRY_S)
    await repair_identity(metadata, keyspace, bookie_id)


async def is_declared_lost(metadata: MetadataStore, keyspace: Keyspace, bookie_id: str) -> bool:
    """Returns whether an operator has declared a disk of the bookie lost, and no directory has replaced it yet."""
    found = await metadata.get(keyspace.cookie(bookie_id))
    with suppress(DamagedRecord):  # `establish_identity` reports the damage.
        return found is not None and decode_cookie(found.value).directory_id == REPAIRED
    return False


async def repair_identity(metadata: MetadataStore, keyspace: Keyspace, bookie_id: str) -> bool:
    """Declares the bookie's data directory lost. Returns False if there is no such bookie.

    The next directory that starts with this id takes over, with an incomplete store.
    """
    key = keyspace.cookie(bookie_id)
    while (found := await metadata.get(key)) is not None:
        cookie = decode_cookie(found.value)
        repaired = Cookie(cookie.bookie_id, cookie.instance_id, cookie.cluster, REPAIRED)
        result = await metadata.txn([unchanged(key, found.mod_revision)], [Put(key, encode_cookie(repaired))])
        if result.succeeded:
            return True
    return False


async def _ledger_counter(metadata: MetadataStore, keyspace: Keyspace) -> int:
    """Returns the current value of the ledger counter.

    The value must not be stale. It becomes the id below which the store counts as incomplete. If it were too low, the
    bookie would respond "no such entry" for entries that it acknowledged and then lost.
    """
    key = keyspace.counter(COUNTER_LEDGER)
    while True:
        found = await metadata.get(key)
        as_read = unchanged(key, 0 if found is None else found.mod_revision)
        if (await compare_with_present(metadata, keyspace, as_read)).succeeded:
            return 1 if found is None else decode_counter(found.value)


def _stored_floor(entries: EntryStore, name: str = _INCOMPLETE_BELOW) -> int:
    stored = entries.meta.get(name)
    return decode_counter(stored) if stored else 0
