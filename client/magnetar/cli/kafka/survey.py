"""What the checks before and after copying share: the selected topics, the report, and the walk over partitions."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.framework.differences import Difference, Report, Severity
from magnetar.cli.kafka.cluster import KafkaCluster, Unreadable
from magnetar.cli.kafka.contents import NO_TIMESTAMP, Bounds, Record
from magnetar.cli.kafka.settings import Topic
from magnetar.wire.names import is_name

PARTITIONS_MAX = 1_024
PROGRESS_BYTES = 256 << 10
TOO_LARGE = "larger than the new cluster's limit"
INTERNAL_TOPICS = re.compile(
    r"__consumer_offsets|__transaction_state|__share_group_state|mm2.*\.internal|.*\.checkpoints\.internal"
)
TEMPORARY_GROUPS = re.compile(r"console-consumer-.*")
LEAVE_OUT = "Move the topic's data by other means, and leave the topic out with --exclude-topics"
QUIX_CHANGELOG = "changelog__"


@dataclass
class Survey:
    """One pass over the old cluster.

    Attributes:
        on_progress: Takes the number of partitions that are done, with a fraction for the current one.
        incomplete: The first difference that says that messages are missing, or that something could not be read.
    """

    old: KafkaCluster
    new: KafkaCluster
    topic_pattern: re.Pattern[str] | None = None
    group_pattern: re.Pattern[str] | None = None
    excluded_pattern: re.Pattern[str] | None = None
    on_progress: Callable[[float], None] = lambda _: None
    report: Report = field(default_factory=Report)
    incomplete: Difference | None = None

    def topic_names(self) -> list[str]:
        """Returns the selected topics. Raises CommandFailed if there is none, because nothing would be checked."""
        names = _selected(list(self.old.partitions), self.topic_pattern, INTERNAL_TOPICS)
        if self.excluded_pattern is not None:
            names = _selected(names, None, self.excluded_pattern)
        if not names:
            raise CommandFailed(
                "the old cluster shows no matching topic: check --topics, --exclude-topics and the client's permissions"
            )
        return names

    def group_names(self) -> list[str]:
        """Returns the selected groups. Raises CommandFailed if a pattern that is not empty selects none."""
        names = _selected(self.old.groups(), self.group_pattern, TEMPORARY_GROUPS)
        if not names and self.group_pattern is not None and self.group_pattern.pattern:
            raise CommandFailed("the old cluster shows no matching group: check --groups, or pass '' to compare none")
        return names

    @cached_property
    def quix_changelogs(self) -> list[str]:
        return [name for name in self.topic_names() if name.startswith(QUIX_CHANGELOG)]

    def has_quix_state(self, group: str) -> bool:
        return any(name.startswith(f"{QUIX_CHANGELOG}{group}--") for name in self.quix_changelogs)

    def add_lost_state(self, subject: str) -> None:
        """Reports a Quix Streams job whose input gets other offsets.

        Each value in its changelog names the input offset that caused it. The job ignores the values whose offsets are
        not below those of its group.
        """
        detail = "the offsets change, so this Quix Streams job would ignore state in its changelog"
        remedy = "Leave the job's changelogs out with --exclude-topics, and rebuild its state under a new group"
        self.add(Severity.DIVERGENCE, "offsets", subject, detail, remedy)

    def add(self, severity: Severity, kind: str, subject: str, detail: str, remedy: str = "") -> None:
        self.report.add(difference := Difference(severity, kind, subject, detail, remedy))
        lacks_messages = kind in ("topic", "partitions", "messages") and severity is not Severity.NOTICE
        if lacks_messages or severity is Severity.UNKNOWN:
            self.incomplete = self.incomplete or difference

    @contextmanager
    def checking(self, kind: str, subject: str) -> Iterator[None]:
        """Reports a failed read in the block as unknown. Raises CommandFailed if a whole cluster has gone."""
        try:
            yield
        except Unreadable as error:
            remedy = LEAVE_OUT if error.is_permanent else "Check the client's permissions, or try again"
            self.add(Severity.UNKNOWN, kind, subject, str(error), remedy)
            self.old.identify()
            self.new.identify()

    def each_topic(self, check: Callable[[Topic], None]) -> None:
        """Checks the selected topics, and reports those that cannot be copied."""
        for name in self.topic_names():
            self.report.compared["topic"] += 1
            if name not in self.new.partitions and (problem := why_not_copied(name, self.old.partitions[name])):
                self.add(Severity.DIVERGENCE, "topic", name, problem, LEAVE_OUT)
                continue
            with self.checking("topic", name):
                check(self.old.topic(name))

    def each_partition(self, topic: Topic, count: int, check: Callable[[Topic, int, str], None]) -> None:
        """Calls `check` with the topic, the number and the name of each of the first partitions."""
        for number in range(count):
            with self.checking("messages", subject := f"{topic.name}:{number}"):
                check(topic, number, subject)
            self.report.compared["partition"] += 1
            self.on_progress(self.report.compared["partition"])

    def read_old(self, topic: Topic, number: int, bounds: Bounds) -> Iterator[Record]:
        compared, unreported_bytes = self.report.compared, 0
        for record in self.old.read(topic.name, number, bounds):
            compared["message"] += 1
            unreported_bytes += record.size_bytes
            if unreported_bytes >= PROGRESS_BYTES:
                unreported_bytes = 0
                self.on_progress(compared["partition"] + (record.offset - bounds.start) / (bounds.end - bounds.start))
            yield record

    def why_rejected(self, topic: Topic) -> Callable[[Record], str]:
        """Returns a function that says why a message of the topic cannot be copied, or returns ""."""
        needs_keys, limit = topic.cleans_by("compact"), self.new.message_bytes_max

        def why(record: Record) -> str:
            if record.size_bytes > limit:
                return f"{TOO_LARGE} of {limit:,} bytes"
            if record.timestamp < NO_TIMESTAMP:
                return "with a negative timestamp"
            return "without a key in a compacted topic" if needs_keys and record.key is None else ""

        return why


def why_not_copied(topic: str, partitions: int) -> str:
    if partitions > PARTITIONS_MAX:
        return f"it has {partitions:,} partitions, and the limit is {PARTITIONS_MAX:,}"
    if not is_name(topic):
        return "the name of a new topic cannot start with '.' or '-'"
    if topic.startswith("__") or topic.rpartition(".")[2] == "heartbeats":
        return "MirrorMaker omits or renames a topic with this name"
    return ""


def _selected(names: list[str], pattern: re.Pattern[str] | None, excluded: re.Pattern[str]) -> list[str]:
    return [name for name in names if not excluded.fullmatch(name) and (pattern is None or pattern.fullmatch(name))]
