"""Groups the problems that failed servers cause into *incidents*, each with one cause, its effect and one action.

Tools show an incident instead of the problems that it explains. A problem that no failed server explains belongs to no
incident, so that it stays visible.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from magnetar.broker.health.checks import Finding, Findings, Symptom
from magnetar.catalog.internal_topics import is_internal
from magnetar.metadata.model.records import BookieState, Replicas
from magnetar.node.wording import number_of

SERVERS_NAMED_MAX = 8

_REDUCE_CAPACITY = Symptom.MISSING_BOOKIE, Symptom.READ_ONLY


@dataclass(slots=True)
class Incident:
    """A failure of one or more servers. The texts are full sentences.

    Attributes:
        symptom: The kind of problem that always follows from this cause.
        details: Other remedies, and the errors that servers reported.
        unavailable: The shards that cannot be served.
        unwritable: The shards that cannot store messages.
        unreadable: The shards with messages that cannot be read.
    """

    kind: str
    symptom: Symptom
    cause: str
    action: str
    effect: str = ""
    servers: Sequence[str] = ()
    details: Sequence[str] = ()
    since_us: int = 0
    unavailable: set[int] = field(default_factory=set)
    unwritable: set[int] = field(default_factory=set)
    unreadable: set[int] = field(default_factory=set)
    topics: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


def incidents_of(findings: Findings, problems: Iterable[Finding], replicas: Replicas) -> list[Incident]:
    """Returns the incidents, those that affect the most topics first. `replicas` is the cluster's default."""
    writable = sum(one.state is BookieState.WRITABLE for one in findings.bookies.values())
    incidents = [
        *_metadata(findings),
        *_bookies_down(findings, can_repair=findings.repairs_lost_bookies and writable >= replicas.ensemble_size),
        *_bookies_read_only(findings),
        *_bookies_unreachable(findings),
        *_brokers_down(findings),
    ]
    by_symptom: dict[Symptom | None, Incident] = {one.symptom: one for one in incidents}
    reducing = [one for one in incidents if one.symptom in _REDUCE_CAPACITY]
    if writable < replicas.ensemble_size <= writable + sum(len(one.servers) for one in reducing):
        by_symptom[Symptom.TOO_FEW_WRITABLE] = reducing[0]
    for shard, (_, reason) in findings.stalled.items():
        if shard not in findings.halted and (cause := _cause_of_stall(reason, incidents)):
            cause.unwritable.add(shard)
    by_shard = {str(shard): one for one in incidents for shard in one.unwritable}
    if by_shard and len(by_shard) == len({*findings.halted, *findings.stalled}):
        by_shard[""] = next(iter(by_shard.values()))  # The problem that counts the remaining shards has no name.
    for problem in problems:
        is_blocked = problem.symptom is Symptom.BLOCKED_WRITES
        if cause := by_shard.get(problem.name) if is_blocked else by_symptom.get(problem.symptom):
            cause.problems.append(problem.text)
    for one in incidents:
        _add_effects(one, findings, lacks_quorum=one.symptom in _REDUCE_CAPACITY and writable < replicas.ack_quorum)
    return sorted(incidents, key=lambda one: -len(one.topics))


def _cause_of_stall(reason: str, incidents: Sequence[Incident]) -> Incident | None:
    """Returns the incident to which a broker's reason for a stalled shard refers, if any."""
    if "metadata store" in reason:
        return next((one for one in incidents if one.symptom is Symptom.METADATA), None)
    if "bookie" not in reason:
        return None
    words = set(re.findall(r"[\w.-]+", reason))
    of_bookies = [one for one in incidents if one.symptom in (*_REDUCE_CAPACITY, Symptom.CUT_OFF)]
    return max(of_bookies, key=lambda one: (len(words.intersection(one.servers)), len(one.servers)), default=None)


def _add_effects(incident: Incident, findings: Findings, *, lacks_quorum: bool) -> None:
    """Counts each topic once, under its worst effect."""
    counted, effects = set[str](), list[str]()
    for shards, of_one, of_many in (
        (incident.unavailable, "is unavailable", "are unavailable"),
        (incident.unwritable, "cannot store messages", "cannot store messages"),
        (incident.unreadable, "has messages that cannot be read", "have messages that cannot be read"),
    ):
        topics = {findings.topics[shard] for shard in shards if shard in findings.topics} - counted
        counted |= topics
        if count := sum(not is_internal(topic) for topic in topics):
            effects.append(f"{number_of(count, 'topic')} {of_one if count == 1 else of_many}.")
    incident.topics = sorted(topic for topic in counted if not is_internal(topic))
    if len(incident.topics) < len(counted):
        effects.append("Transactions or Kafka consumer groups are affected.")
    if lacks_quorum:
        effects.append("Too few bookies are writable to store new messages.")
    if not effects or incident.symptom is Symptom.METADATA:
        effects.append(incident.effect)
    incident.effect = " ".join(effects)


def _metadata(findings: Findings) -> Iterator[Incident]:
    if findings.metadata_error:
        yield Incident(
            "metadata_read_only",
            Symptom.METADATA,
            "The metadata store accepts no changes.",
            "Check that its disk has free space, and that most of its members are running.",
            "Topics cannot be created, and shards cannot fail over.",
            details=[f"With etcd, see `etcdctl alarm list` (error=`{findings.metadata_error}`)"],
        )


def _bookies_down(findings: Findings, *, can_repair: bool) -> Iterator[Incident]:
    if not (down := sorted(findings.lost_bookies)):
        return
    details = [
        f"If a disk is lost, run `magnetar bookies forget-disk {down[0] if len(down) == 1 else 'ID'}` and start its "
        "bookie with an empty directory."
    ]
    halted = {shard for shard, bookies in findings.halted.items() if bookies}
    is_blocking = findings.unrecoverable or findings.unreadable or halted
    is_planned = not is_blocking and all(one in findings.maintained for one in down)
    if can_repair and not is_blocking:
        details.insert(0, "You can also wait for repair to make new copies: see `magnetar cluster repair`.")
    if not findings.bookies:
        details.insert(
            0,
            "If the metadata store was restored from a snapshot, the bookies refuse to use it, and their disks are "
            "intact: empty the store, and rebuild it with `cluster restore --from-bookies`.",
        )
    yield Incident(
        "bookies_down",
        Symptom.MISSING_BOOKIE,
        _state("bookie", down, _all_bookies(findings), "down for maintenance" if is_planned else "down"),
        f"Finish the maintenance, and stop no other bookie until {_names(down)} can run again."
        if is_planned
        else f"Start {_names(down)} again.",
        "Some messages have fewer replicas than they should.",
        down,
        details,
        min((findings.lost_since_us[one] for one in down if one in findings.lost_since_us), default=0),
        unavailable={*findings.unrecoverable, *(halted & findings.unreadable.keys())},
        unwritable=halted,
        unreadable=set(findings.unreadable),
    )


def _bookies_read_only(findings: Findings) -> Iterator[Incident]:
    if full := sorted(name for name, one in findings.bookies.items() if one.state is BookieState.READ_ONLY):
        logs = [name for name in full if findings.bookies[name].wal_disk_full]
        data = [name for name in full if name not in logs]
        actions = [f"Free disk space on {_names(data)}."] if data else []
        actions += [f"Free space on the disk of wal_dir on {_names(logs)}."] if logs else []
        largest = (
            "`magnetar cluster usage` shows the largest topics, and `magnetar cluster traffic` the subscriptions that "
            "retain the most."
        )
        inodes = "If a disk has free space, check its inodes with `df -i`."
        yield Incident(
            "bookies_read_only",
            Symptom.READ_ONLY,
            _state("bookie", full, _all_bookies(findings), "out of disk space and read-only"),
            " ".join(actions),
            "New messages are stored only on the other bookies.",
            full,
            [largest, inodes, "You can also start more bookies."] if data else [],
        )


def _bookies_unreachable(findings: Findings) -> Iterator[Incident]:
    if silent := sorted({bookie for bookie, _ in findings.cut_off}):
        brokers = sorted({broker for _, broker in findings.cut_off})
        reasons = sorted(findings.cut_off.items())[:SERVERS_NAMED_MAX]
        yield Incident(
            "bookies_unreachable",
            Symptom.CUT_OFF,
            _state("bookie", silent, _all_bookies(findings), "not responding"),
            f"Check that {_names(silent)} {'is' if len(silent) == 1 else 'are'} running and reachable from "
            f"{_names(brokers)}.",
            "Publishing and reading may be slow or blocked.",
            silent,
            [f"Broker {broker} got no response from {bookie} (error=`{why}`)" for (bookie, broker), why in reasons],
        )


def _brokers_down(findings: Findings) -> Iterator[Incident]:
    # A broker that has restarted still owns shards under its old session, but it is not down.
    running = {session.broker_id for session in findings.sessions}
    orphans = {owner: shards for owner, shards in findings.orphans.items() if owner.broker_id not in running}
    if down := sorted({owner.broker_id for owner in orphans}):
        yield Incident(
            "brokers_down",
            Symptom.MISSING_BROKER,
            _state("broker", down, len(running) + len(down), "down"),
            f"Start {_names(down)} again.",
            "Some shards have no broker.",
            down,
            ["The other brokers are taking over the shards."],
            unavailable=set[int]().union(*orphans.values()),
        )


def _all_bookies(findings: Findings) -> int:
    return len(findings.bookies) + len(findings.lost_bookies)


def _state(role: str, servers: Sequence[str], total: int, state: str) -> str:
    if len(servers) == 1:
        return f"{role.capitalize()} {servers[0]} is {state}."
    return f"{len(servers)} of {total} {role}s are {state}: {_names(servers)}."


def _names(servers: Sequence[str]) -> str:
    more = len(servers) - SERVERS_NAMED_MAX
    return ", ".join(servers[:SERVERS_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
