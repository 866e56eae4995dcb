"""Derives a cluster's health from its records: which ledgers lack copies, and which shards no broker can serve.

Brokers additionally report the subscriptions that retain messages and have no consumer.

A server has a *session* while it keeps renewing its registration in the metadata store. A bookie without a session
counts as missing, although it may come back or be replaced. A bookie that was restarted with an empty directory has a
session, but lacks every ledger that it still has to copy. Until the bookie knows which ledgers those are, all ledgers
from before the restart count as missing on that bookie.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum, auto
from typing import NamedTuple

from magnetar.broker.health.copies import CopyFindings
from magnetar.broker.health.racks import RackFindings
from magnetar.broker.health.summaries import ShardSummary
from magnetar.broker.stats.blocked_recovery import awaited_bookies, waiting_for
from magnetar.broker.stats.control_texts import pause_notice
from magnetar.catalog.placement import ReplicationsInUse
from magnetar.ledger.placement.ensemble import lacks_racks
from magnetar.ledger.quorum import is_recoverable
from magnetar.metadata.model.controls import DeliveryControls
from magnetar.metadata.model.levels import NEWEST_LEVEL, Versions
from magnetar.metadata.model.records import (
    VACANT,
    BookieRegistration,
    BookieState,
    BrokerRegistration,
    CopyTask,
    LedgerRecord,
    LedgerState,
    Owner,
    Restored,
    ShardRecord,
    write_sets,
)
from magnetar.node.wording import number_of
from magnetar.repair.audit import NO_OUTSIDER
from magnetar.repair.copying import NO_SOURCE
from magnetar.wire.names import REDRIVE

NAMED_PROBLEMS_MAX = 20
"""The number of problems of one kind that are listed individually. Further problems are only counted."""

SHARD_IDS_MAX = 1_000
"""The maximum number of shard ids that are listed for one kind of problem."""

HELD_BYTES_MIN = 1 << 30
"""A subscription without a consumer is not listed if its backlog is smaller than this."""

FULL_SOON_S = 24 * 3600
"""A disk that will be full within this time is a problem."""

UPGRADED = Versions(NEWEST_LEVEL, {})

REPAIR_IS_OFF = "repair is switched off, so no ledger is re-replicated: run `magnetar cluster repair --on`"

_COMMAND = re.compile("`(magnetar [^`]+)`")
_FACTS = re.compile("=`")
"""Marks the start of the key=`value` facts, which come last in a finding and may contain user-supplied text."""


class Symptom(Enum):
    """The kinds of problems that a failed server can explain (see `incidents.py`)."""

    METADATA = auto()
    MISSING_BOOKIE = auto()
    CUT_OFF = auto()
    READ_ONLY = auto()
    TOO_FEW_WRITABLE = auto()
    BLOCKED_WRITES = auto()
    MISSING_BROKER = auto()


class Finding(NamedTuple):
    """A problem or a possible improvement, together with its remedy.

    Attributes:
        text: The description. Commands in it are in backticks.
        about: The kind of object concerned: bookie, broker, shard, ledger, subscription, copies or cluster.
        name: The name of that object. Empty if there are several, or if the name appears only in the text.
        topic: The topic of the shard or subscription, if known.
    """

    text: str
    about: str = "cluster"
    name: str = ""
    topic: str = ""
    symptom: Symptom | None = None


class HeldShard(NamedTuple):
    """A shard that was split or merged `days` days ago, and that a subscription has not fully consumed."""

    topic: str
    shard_id: int
    subscription: str
    days: int


@dataclass(slots=True)
class Findings:
    """Accumulates health findings from all records of a cluster, which are passed in one by one.

    `bookies` are the bookies that have a session, and `sessions` are the live broker sessions.
    """

    bookies: Mapping[str, BookieRegistration]
    sessions: Collection[Owner]
    repairs: bool = True
    """Whether repair is switched on."""
    versions: Versions = UPGRADED
    maintained: Collection[str] = ()
    """The bookies in maintenance."""
    under_replicated: set[int] = field(default_factory=set)
    vacant: int = 0
    pending_copies: int = 0
    lost_bookies: Counter[str] = field(default_factory=Counter)
    lost_since_us: dict[str, int] = field(default_factory=dict)
    """When repair noticed the loss of each bookie."""
    refilled: Counter[str] = field(default_factory=Counter)
    """Bookies that lost their directory, and how many ledgers each still has to copy."""
    unknown_gaps: Counter[str] = field(default_factory=Counter)
    """The bookies that lost entries and do not know yet which ones, each with the number of ledgers that it may
    lack.
    """
    orphans: dict[Owner, set[int]] = field(default_factory=dict)
    """The shards of each expired session."""
    unreadable: dict[int, set[int]] = field(default_factory=dict)
    halted: dict[int, set[str]] = field(default_factory=dict)
    """Shards whose open ledger accepts no entries, each with the ledger's missing bookies."""
    unrecoverable: dict[int, set[str]] = field(default_factory=dict)
    """Shards whose takeover cannot finish, each with the bookies that it waits for."""
    topics: dict[int, str] = field(default_factory=dict)
    """The topic of each shard."""
    undecided: dict[int, set[int]] = field(default_factory=dict)
    """For each shard, the ledgers that have lost too many copies to determine where they end."""
    recovering: dict[int, set[int]] = field(default_factory=dict)
    """For each shard of restored metadata, the ledgers whose recovery is running, was interrupted or cannot finish."""
    incomplete: set[int] = field(default_factory=set)
    """Closed ledgers with entries that no bookie returns."""
    lacking_racks: int = 0
    """Closed ledgers that are stored in fewer racks than possible."""
    held_bytes: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Backlog bytes of the subscriptions without a consumer, by topic and subscription."""
    controls: Mapping[tuple[str, str], DeliveryControls] = field(default_factory=dict)
    """The controls of the subscriptions that are paused or limited, by topic and subscription."""
    held_shards: list[HeldShard] = field(default_factory=list)
    refused_messages: list[str] = field(default_factory=list)
    """Descriptions of scheduled messages that their topics reject."""
    plain_links: list[str] = field(default_factory=list)
    """Descriptions of the connections between servers that are not encrypted yet."""
    plain_metadata: list[str] = field(default_factory=list)
    """Descriptions of the metadata store's plaintext ports. These descriptions are listed before all other notices."""
    of_bookies: list[str] = field(default_factory=list)
    of_brokers: list[str] = field(default_factory=list)
    """Notices that brokers report about themselves."""
    failing_tasks: list[tuple[str, str, str]] = field(default_factory=list)
    """The broker, the name and the latest error of each background task that keeps failing."""
    link_problems: list[Finding] = field(default_factory=list)
    """Unfit brokers, and missing heartbeats between brokers."""
    of_tier: list[Finding] = field(default_factory=list)
    """Problems of tiered storage."""
    geo_problems: list[Finding] = field(default_factory=list)
    geo_notices: list[Finding] = field(default_factory=list)
    wrong_clocks: list[Finding] = field(default_factory=list)
    """Brokers whose clocks differ from the bookies' clocks."""
    uncompacted: list[str] = field(default_factory=list)
    """The topics for which Kafka clients asked an earlier release for compaction, and that are not compacted."""
    overloads: list[str] = field(default_factory=list)
    """Descriptions of busy shards that cannot be split."""
    silent_brokers: dict[str, str] = field(default_factory=dict)
    """The brokers that did not report their shards, each with the reason."""
    stalled: dict[int, tuple[str, str]] = field(default_factory=dict)
    """Shards whose published messages are waiting to be stored, with the topic and reason that their broker reports."""
    cut_off: dict[tuple[str, str], str] = field(default_factory=dict)
    """The reason for each (bookie, broker) pair where the bookie has a session but does not respond to the broker."""
    hung_disks: list[Finding] = field(default_factory=list)
    slow_bookies: list[Finding] = field(default_factory=list)
    failing_members: list[str] = field(default_factory=list)
    """Descriptions of the metadata store's members that cannot be used."""
    metadata_space: list[str] = field(default_factory=list)
    restored: Restored | None = None
    """Set if the metadata was restored from a backup, in which case bookies keep ledgers that it does not list."""
    metadata_error: str = ""
    """Why the metadata store accepts no changes; empty if it does."""
    copies: CopyFindings = field(default_factory=CopyFindings)
    stuck_drains: set[str] = field(default_factory=set)
    """The draining bookies with a ledger that needs more bookies than remain."""
    replications: ReplicationsInUse = field(default_factory=ReplicationsInUse)
    _racks: dict[str, str] = field(init=False)
    _rack_findings: RackFindings = field(init=False)

    def __post_init__(self) -> None:
        self._rack_findings = RackFindings(self.bookies.values(), self.replications)
        self._racks = {b.bookie_id: b.rack for b in self.bookies.values() if b.state is not BookieState.DRAINING}

    def ledger(self, record: LedgerRecord, similar: Mapping[int, int] | None = None) -> None:
        """Checks a ledger. If it stands for a group (see `SimilarLedgers`), `similar` has the shard of each member."""
        shards = similar or {record.ledger_id: record.shard_id}
        count = len(shards)
        missing = {bookie for bookie in record.bookies() if bookie not in self.bookies}
        vacant = any(bookie == VACANT for fragment in record.fragments for bookie in fragment.bookies)
        self.lost_bookies.update(dict.fromkeys(missing, count))
        self.vacant += vacant * count
        unknown_gaps = [b for b in record.bookies() - missing if self.bookies[b].has_unknown_gaps(record.ledger_id)]
        self.unknown_gaps.update(dict.fromkeys(unknown_gaps, count))
        if missing or vacant or unknown_gaps:
            self.under_replicated.update(shards)
        if any(not any(bookie in self.bookies for bookie in members) for members in record.write_sets()):
            for ledger_id, shard in shards.items():
                self.unreadable.setdefault(shard, set()).add(ledger_id)
        members = record.fragments[-1].bookies
        living = min(sum(bookie in self.bookies for bookie in one) for one in write_sets(members, record.write_quorum))
        if record.state is LedgerState.OPEN and living < record.ack_quorum:
            for shard in shards.values():
                self.halted.setdefault(shard, set()).update(missing.intersection(members))
        if awaited := awaited_bookies(record, self.bookies.values()):
            for shard in shards.values():
                self.unrecoverable.setdefault(shard, set()).update(awaited)
        # Restored metadata may list a ledger that was deleted after the backup. Its recovery cannot finish even if all
        # of its bookies are running.
        waits = (self.restored is not None or record.possible_bookies) and record.state is LedgerState.IN_RECOVERY
        is_lost = not is_recoverable(record, self.bookies.values())
        if record.state is not LedgerState.CLOSED and not missing and (waits or is_lost):
            for ledger_id, shard in shards.items():
                (self.undecided if is_lost else self.recovering).setdefault(shard, set()).add(ledger_id)
        if record.state is LedgerState.CLOSED and lacks_racks(record, self._racks):
            self.lacking_racks += count
        self._rack_findings.ledgers(record, shards.values())

    def copy(self, task: CopyTask) -> None:
        self.pending_copies += 1
        if task.problem.startswith(NO_SOURCE):
            self.incomplete.add(task.ledger_id)
        if task.problem == NO_OUTSIDER:
            self.stuck_drains.add(task.replica_slot)
        bookie = self.bookies.get(task.replica_slot)
        if bookie is not None and task.completes and bookie.gaps_known and task.ledger_id < bookie.ledger_floor:
            self.refilled[task.replica_slot] += 1
            self.under_replicated.add(task.ledger_id)

    def shard(self, record: ShardRecord | ShardSummary) -> None:
        self.topics[record.shard_id] = record.topic
        if record.owner is not None and record.owner not in self.sessions:
            self.orphans.setdefault(record.owner, set()).add(record.shard_id)

    @property
    def unavailable_shards(self) -> int:
        blocked = {*self.unreadable, *self.halted, *self.stalled, *self.undecided, *self.unrecoverable}
        return len(blocked.union(self.recovering, *self.orphans.values()))

    def _of_shards(self, findings: Iterable[Finding]) -> list[Finding]:
        """Adds the topic to findings about shards. The shards beyond NAMED_PROBLEMS_MAX are listed by id only."""
        named: list[Finding] = []
        for one in findings:
            topic = self.topics.get(int(one.name), "")
            lacks_topic = topic and not one.topic and len(named) < NAMED_PROBLEMS_MAX
            named.append(one._replace(text=f"{one.text} (topic=`{topic}`)", topic=topic) if lacks_topic else one)
        limited = _limited(named, "shard")
        if others := ", ".join(one.name for one in named[NAMED_PROBLEMS_MAX:SHARD_IDS_MAX]):
            limited[-1] = limited[-1]._replace(text=f"{limited[-1].text} (shards=`{others}`)")
        return limited

    def problems(self, ensemble_size: int) -> list[Finding]:
        """Returns each problem with its remedy. The result is empty if the cluster is healthy."""
        level = self.versions.level
        explained = {*self.halted, *self.undecided, *self.recovering}
        return [
            *([_metadata_unwritable(self.metadata_error)] if self.metadata_error else []),
            *self._bookie_problems(ensemble_size),
            *_limited(_about("cluster", self._rack_findings.problems()), "scope"),
            *_limited(sorted(self.link_problems), "broker"),
            *_limited(sorted(self.wrong_clocks), "broker"),
            *_limited([_failing_task(*one) for one in sorted(self.failing_tasks)], "task"),
            *_limited(self.of_tier, "object"),
            *_limited(self.geo_problems, "topic"),
            *_limited([_cut_off(*names, why) for names, why in sorted(self.cut_off.items())], "bookie"),
            *_limited(self.hung_disks, "bookie"),
            *([Finding(REPAIR_IS_OFF)] if self.under_replicated and not self.repairs else []),
            *self._of_shards(_unreadable(shard, ledgers) for shard, ledgers in sorted(self.unreadable.items())),
            *self._of_shards(_unrecoverable(shard, bookies) for shard, bookies in sorted(self.unrecoverable.items())),
            *self._of_shards(_undecided(shard, min(ids)) for shard, ids in sorted(self.undecided.items())),
            *self._of_shards(_recovering(s, min(ids)) for s, ids in sorted(self.recovering.items())),
            *_limited([_incomplete(ledger_id) for ledger_id in sorted(self.incomplete)], "ledger"),
            *self._of_shards(_halted(shard, bookies) for shard, bookies in sorted(self.halted.items())),
            *self._of_shards(_stalled(s, *why) for s, why in sorted(self.stalled.items()) if s not in explained),
            *(
                Finding(
                    f"broker {owner.broker_id} has no session and owns {number_of(len(shards), 'shard')}: the other "
                    "brokers are taking over; start it again",
                    "broker",
                    owner.broker_id,
                    symptom=Symptom.MISSING_BROKER,
                )
                for owner, shards in sorted(self.orphans.items(), key=lambda item: item[0].broker_id)
            ),
            *_limited([_too_old("broker", name, level) for name in self.versions.too_old(level)], "broker"),
            *_limited([_too_old("bookie", name, level) for name in self.versions.old_bookies(level)], "bookie"),
        ]

    def notices(self) -> list[Finding]:
        """Returns the findings that are not problems but possible improvements, each with its remedy."""
        notices = _about("cluster", [*self.plain_metadata, *self.metadata_space])
        writable = sum(one.state is BookieState.WRITABLE for one in self.bookies.values())
        notices += _about("copies", self.copies.notices(self.topics, writable))
        notices += _limited([_stuck_drain(bookie) for bookie in sorted(self.stuck_drains)], "bookie")
        notices += _about("cluster", self.failing_members) + _limited(self.slow_bookies, "bookie")
        if self.versions.possible_level > self.versions.level:
            notices.append(
                Finding(
                    "all brokers support a higher feature level: once you are sure that you will not "
                    "downgrade, run `magnetar cluster level --raise`"
                )
            )
        if self.restored is not None:
            notices.append(Finding(_restored(self.restored, self.bookies.values())))
        notices += _limited(self.geo_notices, "topic")
        if self.lacking_racks:
            notices.append(
                Finding(
                    f"{number_of(self.lacking_racks, 'closed ledger')} in fewer racks than possible: "
                    "`magnetar rebalance plan` shows the moves that restore the spread"
                )
            )
        notices += _limited(_about("cluster", self._rack_findings.notices()), "topic")
        notices += self._subscription_notices()
        notices += _limited(_about("schedule", self.refused_messages), "schedule")
        notices += _limited(_about("shard", self.overloads), "shard")
        notices += _limited([_uncompacted(topic) for topic in self.uncompacted], "topic")
        notices += _about("cluster", self.plain_links)
        notices += _limited(_about("bookie", merged_by_text("bookie", self.of_bookies)), "bookie")
        notices += _limited(_about("broker", merged_by_text("broker", self.of_brokers)), "broker")
        notices += _limited(
            [
                Finding(f"broker {broker} did not report its shards: {problem}", "broker", broker)
                for broker, problem in sorted(self.silent_brokers.items())
            ],
            "broker",
        )
        return notices

    def _subscription_notices(self) -> list[Finding]:
        """A paused subscription is reported as paused, and not for lacking consumers or for leaving messages unread."""
        paused = {key for key, one in self.controls.items() if one.paused_us}
        found = [
            Finding(pause_notice(*key, self.controls[key]), "subscription", key[1], key[0]) for key in sorted(paused)
        ]
        notices = _limited(found, "subscription")
        held = [(topic, name, size) for (topic, name), size in self.held_bytes.most_common() if size]
        large = [(topic, name, size) for topic, name, size in held if name != REDRIVE and size >= HELD_BYTES_MIN]
        notices += _limited([_unattended(*one) for one in large if one[:2] not in paused], "subscription")
        notices += _limited([_dead_letters(topic) for topic, name, _ in held if name == REDRIVE], "topic")
        unconsumed = [_held(one) for one in self.held_shards if (one.topic, one.subscription) not in paused]
        return notices + _limited(unconsumed, "shard")

    @property
    def repairs_lost_bookies(self) -> bool:
        """Whether repair is on, and does not wait for the end of a lost bookie's maintenance."""
        return self.repairs and not any(bookie in self.maintained for bookie in self.lost_bookies)

    def _bookie_problems(self, ensemble_size: int) -> list[Finding]:
        leave_it = ""
        if self.repairs_lost_bookies:
            leave_it = ", or wait until repair has re-replicated its ledgers (see `magnetar cluster repair`)"
        wait = "wait" if self.repairs else "switch repair on and wait"
        problems = _limited(
            [
                Finding(
                    f"bookie {bookie} has no session and stores {number_of(ledgers, 'ledger')}: start it again"
                    f"{' when its maintenance is done' if bookie in self.maintained else leave_it}; if its disk is "
                    f"lost, run `magnetar bookies forget-disk {bookie}` and start it with an empty directory",
                    "bookie",
                    bookie,
                    symptom=Symptom.MISSING_BOOKIE,
                )
                for bookie, ledgers in sorted(self.lost_bookies.items())
            ],
            "bookie",
        )
        problems += _limited(
            [
                Finding(
                    f"bookie {bookie} started with an empty directory and still lacks {number_of(ledgers, 'ledger')} "
                    f"or more: {wait}, and stop no other bookie; `magnetar cluster repair` shows the progress",
                    "bookie",
                    bookie,
                )
                for bookie, ledgers in sorted(self.refilled.items())
            ],
            "bookie",
        )
        problems += _limited(
            [
                Finding(
                    f"bookie {bookie} lost its directory or its last writes, and may lack "
                    f"{number_of(ledgers, 'ledger')}: {wait} until it has checked and copied them, and stop no other "
                    "bookie",
                    "bookie",
                    bookie,
                )
                for bookie, ledgers in sorted(self.unknown_gaps.items())
            ],
            "bookie",
        )
        read_only = sorted(b.bookie_id for b in self.bookies.values() if b.state is BookieState.READ_ONLY)
        problems += _limited([_read_only(self.bookies[bookie]) for bookie in read_only], "bookie")
        filling = sorted((b.disk_full_in_s, b.bookie_id) for b in self.bookies.values() if b.disk_full_in_s)
        problems += _limited([_filling(b, left_s) for left_s, b in filling if left_s < FULL_SOON_S], "bookie")
        writable = sum(1 for b in self.bookies.values() if b.state is BookieState.WRITABLE)
        if self.vacant:
            waiting = "wait for repair to add the missing copies" if writable >= ensemble_size else "start more bookies"
            text = f"too few bookies were available while writing {number_of(self.vacant, 'ledger')}: {waiting}"
            problems.append(Finding(text, symptom=Symptom.TOO_FEW_WRITABLE))
        if writable < ensemble_size:
            problems.append(
                Finding(
                    f"new ledgers need {number_of(ensemble_size, 'writable bookie')}, but there are only {writable}: "
                    f"start {ensemble_size - writable} more",
                    symptom=Symptom.TOO_FEW_WRITABLE,
                )
            )
        return problems


def without_pulsar_port(brokers: Collection[BrokerRegistration]) -> list[str]:
    """Like `without_kafka_port`, for Pulsar's clients."""
    missing = [broker.broker_id for broker in brokers if not broker.pulsar_address]
    return [
        f"broker {name}: Pulsar clients cannot reach the partitions that it serves: set pulsar_listen on this broker"
        for name in (missing if len(missing) < len(brokers) else ())
    ]


def without_kafka_port(brokers: Collection[BrokerRegistration]) -> list[str]:
    """Returns one notice for each Kafka port or listener that a broker lacks although another broker has it."""
    if not any(broker.kafka_address for broker in brokers):
        return []
    names = {name for broker in brokers for name, _ in broker.kafka_listeners}
    without_listener = [
        f"broker {broker.broker_id}: clients of the Kafka listener {name} cannot reach the partitions that it serves: "
        f"add {name} to kafka_listeners on this broker"
        for broker in brokers
        for name in sorted(names - dict(broker.kafka_listeners).keys())
    ]
    return without_listener + [
        f"broker {broker.broker_id}: Kafka clients cannot reach the partitions that it serves: set kafka_listen on "
        "this broker"
        for broker in brokers
        if not broker.kafka_address
    ]


def _restored(restored: Restored, bookies: Collection[BookieRegistration]) -> str:
    copies, size_bytes = unknown_copies(bookies)
    copied = datetime.fromtimestamp(restored.copied_us / 1e6, UTC)
    size = f"{size_bytes / (1 << 30):,.1f} GiB" if size_bytes >> 30 else f"{size_bytes / (1 << 20):,.1f} MiB"
    kept = f"{copies:,} copies of ledgers with {size}"
    forget = "once you are sure that they are not needed, run `magnetar cluster repair --forget-unknown`"
    if not bookies or any(one.unknown_uncounted for one in bookies):
        kept, forget = "an unknown number of ledgers", "the bookies are still counting them, so check again later"
    return (
        f"the metadata was restored from a backup or a bookie's copy of {copied:%Y-%m-%d %H:%M} UTC, so bookies "
        f"delete nothing older than the restore, and keep {kept} that it does not list: {forget}"
    )


def unknown_copies(bookies: Iterable[BookieRegistration]) -> tuple[int, int]:
    """Returns the number and total size of the ledger copies that bookies keep although restored metadata lacks
    them.
    """
    known = list(bookies)
    return sum(one.unknown_copies for one in known), sum(one.unknown_bytes for one in known)


def _read_only(bookie: BookieRegistration) -> Finding:
    remedy = (
        "free space on the disk of its wal_dir" if bookie.wal_disk_full else "free space on its disk, or add bookies"
    )
    return Finding(
        f"bookie {bookie.bookie_id} is read-only: {remedy}", "bookie", bookie.bookie_id, symptom=Symptom.READ_ONLY
    )


def _filling(bookie: str, left_s: int) -> Finding:
    left = f"{left_s / 3600:.0f} h" if left_s >= 7200 else f"{max(1, left_s // 60)} min"
    return Finding(
        f"the disk of bookie {bookie} will be full in about {left} at this rate, and the bookie will then reject new "
        "messages: `magnetar cluster traffic` shows which subscriptions retain the most; free space, or add bookies",
        "bookie",
        bookie,
    )


def _stuck_drain(bookie: str) -> Finding:
    return Finding(
        f"the drain of bookie {bookie} cannot finish, because older segments have more copies than bookies remain: "
        f"start another bookie, wait until retention deletes them, or run `magnetar bookies undrain {bookie}`",
        "bookie",
        bookie,
    )


def _too_old(role: str, name: str, level: int) -> Finding:
    return Finding(
        f"{role} {name} runs a version that does not support feature level {level}: stop it, and upgrade it", role, name
    )


def _halted(shard: int, bookies: set[str]) -> Finding:
    missing = f"start {', '.join(sorted(bookies))} again" if bookies else "start more bookies"
    return Finding(
        f"shard {shard}: publishing is stalled, too few bookies are running for the ack quorum: {missing}",
        "shard",
        str(shard),
        symptom=Symptom.BLOCKED_WRITES,
    )


def _unrecoverable(shard: int, bookies: set[str]) -> Finding:
    remedy = f"start {'it' if len(bookies) == 1 else 'them'} again"
    return Finding(
        f"shard {shard} cannot be served, because {waiting_for(bookies)}: {remedy}",
        "shard",
        str(shard),
        symptom=Symptom.MISSING_BOOKIE,
    )


def _undecided(shard: int, ledger_id: int) -> Finding:
    return Finding(
        f"shard {shard} lost so many copies of its last messages that no broker can take it over: "
        f"`magnetar ledgers recover {ledger_id} --dry-run` shows what is lost, and --accept-loss discards it",
        "shard",
        str(shard),
    )


def _recovering(shard: int, ledger_id: int) -> Finding:
    return Finding(
        f"shard {shard} has not been recovered since the metadata was restored: check again in a minute; if this "
        f"persists, `magnetar ledgers recover {ledger_id} --dry-run` shows whether any messages are missing",
        "shard",
        str(shard),
    )


def _incomplete(ledger_id: int) -> Finding:
    return Finding(
        f"ledger {ledger_id} has entries that no bookie returns: `magnetar ledgers recover {ledger_id} --dry-run` "
        "shows what is lost, and --accept-loss skips it",
        "ledger",
        str(ledger_id),
    )


def _stalled(shard: int, topic: str, reason: str) -> Finding:
    return Finding(
        f"shard {shard} of topic {topic} cannot store messages: {reason}",
        "shard",
        str(shard),
        topic,
        Symptom.BLOCKED_WRITES,
    )


def _cut_off(bookie: str, broker: str, reason: str) -> Finding:
    return Finding(
        f"bookie {bookie} has a session, but does not respond to broker {broker}: check the network between them, and "
        f"whether the bookie hangs (reason=`{reason}`)",
        "bookie",
        bookie,
        symptom=Symptom.CUT_OFF,
    )


def _metadata_unwritable(reason: str) -> Finding:
    return Finding(
        "the metadata store accepts no changes, so topics cannot be created and shards cannot fail over: free space "
        f"on its disk, or see `etcdctl alarm list` (reason=`{reason}`)",
        symptom=Symptom.METADATA,
    )


def _unreadable(shard_id: int, ledgers: Collection[int]) -> Finding:
    unreadable = number_of(len(ledgers), "ledger")
    return Finding(
        f"shard {shard_id} has {unreadable} without a reachable copy: start the bookies again",
        "shard",
        str(shard_id),
        symptom=Symptom.MISSING_BOOKIE,
    )


def _failing_task(broker: str, task: str, error: str) -> Finding:
    text = f'the background task "{task}" of broker {broker} keeps failing: read that broker\'s log ({error[:300]})'
    return Finding(text, "broker", broker)


def _unattended(topic: str, subscription: str, size_bytes: int) -> Finding:
    return Finding(
        f"subscription {subscription} of topic {topic} has no consumer and holds {size_bytes / (1 << 30):,.1f} GiB: "
        f"delete it with `magnetar subscriptions delete {topic} {subscription}`, or skip its messages with "
        f"`magnetar subscriptions seek {topic} {subscription} --to latest`",
        "subscription",
        subscription,
        topic,
    )


def _uncompacted(topic: str) -> Finding:
    return Finding(
        f"topic {topic} keeps all messages, because its cleanup.policy was set before the cluster could compact "
        f"topics: start compaction with `magnetar topics compact {topic} --requested --yes`",
        "topic",
        topic,
    )


def _dead_letters(topic: str) -> Finding:
    return Finding(
        f"dead letters wait in topic {topic}: publish them again with `magnetar topics redrive {topic}`, or skip them "
        f"with `magnetar subscriptions seek {topic} {REDRIVE} --to latest`",
        "subscription",
        REDRIVE,
        topic,
    )


def _held(held: HeldShard) -> Finding:
    topic, name = held.topic, held.subscription
    return Finding(
        f"subscription {name} of topic {topic} has not consumed shard {held.shard_id}, which was split or merged "
        f"{number_of(held.days, 'day')} ago: start a consumer, delete the subscription with `magnetar subscriptions "
        f"delete {topic} {name}`, or skip its messages with `magnetar subscriptions seek {topic} {name} --to latest`",
        "subscription",
        name,
        topic,
    )


def merged_by_text(role: str, notices: Iterable[str]) -> list[str]:
    """Sorts the notices, and merges those of the form "ROLE ID: TEXT" that have the same text."""
    servers: dict[str, list[str]] = {}
    merged = []
    for notice in sorted(notices):
        if own := re.fullmatch(rf"{role} (\S+): (.*)", notice, re.DOTALL):
            servers.setdefault(own[2], []).append(own[1])
        else:
            merged.append(notice)
    for text, names in servers.items():
        more = f" and {len(names) - NAMED_PROBLEMS_MAX} more" if len(names) > NAMED_PROBLEMS_MAX else ""
        merged.append(f"{role}{'s' * (len(names) > 1)} {', '.join(names[:NAMED_PROBLEMS_MAX])}{more}: {text}")
    return sorted(merged)


def _about(kind: str, texts: Iterable[str]) -> list[Finding]:
    return [Finding(text, kind) for text in texts]


def _limited(findings: list[Finding], kind: str) -> list[Finding]:
    if len(findings) <= NAMED_PROBLEMS_MAX:
        return findings
    more = number_of(len(findings) - NAMED_PROBLEMS_MAX, f"more {kind}")
    return [*findings[:NAMED_PROBLEMS_MAX], Finding(f"and {more} like these", kind, symptom=findings[-1].symptom)]


def commands_in(text: str) -> list[list[str]]:
    """Returns the commands that a finding recommends, as lists of arguments."""
    return [command.split() for command in _COMMAND.findall(_FACTS.split(text)[0])]
