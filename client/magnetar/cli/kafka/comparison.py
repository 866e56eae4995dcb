"""Compares the new cluster with the old one: topics, settings, committed messages and the positions of groups.

Both clusters may be in use. The comparison reads the groups before the messages, and the new cluster before the old
one. Whatever happens in the old cluster meanwhile therefore appears as lag, and not as a copy that is ahead.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.framework.differences import Severity
from magnetar.cli.kafka.cluster import without_timestamp
from magnetar.cli.kafka.compacted import align_compacted
from magnetar.cli.kafka.contents import NO_TIMESTAMP, Alignment, Bounds, Record, align
from magnetar.cli.kafka.readiness import UNTIMED, check_retention, check_size_limit, remedy_for
from magnetar.cli.kafka.settings import AFTER_COPYING, Topic, differing
from magnetar.cli.kafka.survey import Survey
from magnetar.text.format import human_bytes, number_of

DEFAULT_REQUEST_BYTES = 1 << 20
"""The size above which MirrorMaker stops at a message, unless its `max.request.size` is raised."""

_WAIT = "Wait for MirrorMaker. If nothing changes, check its log: a failed task does not end its process"
_COPY_AGAIN = "Copy the topic again from the start, with the settings from --print mirror-maker"
_SWITCH = "When all messages are copied, stop MirrorMaker and run the commands from --print switch"
_SETTINGS = "Change the setting in the new cluster before messages expire there. --print topics has the commands"


@dataclass(slots=True)
class _Originals:
    """What a read of an old partition has seen.

    Attributes:
        suspects: The last message for each reason to be rejected, and the last large one.
    """

    first_offset: int | None = None
    size_bytes: int = 0
    has_untimed: bool = False
    suspects: dict[str, Record] = field(default_factory=dict)


class Comparison:
    """Adds the differences to the survey's report, and collects the changes that remove those of settings and groups.

    Attributes:
        settings: The settings that each new topic still needs.
        offsets: The topic, partition and offset of each commit that a group still needs.
    """

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._commits = defaultdict[tuple[str, int], dict[str, tuple[int | None, int | None]]](dict)
        """The old and the new offset of each group, by partition."""
        self.settings: dict[str, dict[str, str]] = {}
        self.offsets = defaultdict[str, list[tuple[str, int, int]]](list)

    def run(self) -> None:
        survey = self._survey
        with survey.checking("group", "all groups"):
            for group in survey.group_names():
                with survey.checking("group", group):
                    new, old = survey.new.committed(group), survey.old.committed(group)
                    for partition in old | new:
                        self._commits[partition][group] = old.get(partition), new.get(partition)
                    survey.report.compared["group"] += 1
        survey.each_topic(self._compare_topic)

    def _compare_topic(self, old: Topic) -> None:
        survey = self._survey
        if old.name not in survey.new.partitions:
            survey.add(Severity.LAG, "topic", old.name, "the new cluster does not have the topic", _WAIT)
            return
        new = survey.new.topic(old.name)
        if new.partitions != old.partitions:
            severity, remedy = (
                (Severity.LAG, _WAIT) if new.partitions < old.partitions else (Severity.DIVERGENCE, _COPY_AGAIN)
            )
            detail = f"{old.partitions} in the old cluster, {new.partitions} in the new one"
            survey.add(severity, "partitions", old.name, detail, remedy)
        check_size_limit(survey, old)
        self.settings[old.name] = differing(old, new, survey.new.message_bytes_max)
        for name in self.settings[old.name]:
            detail = f"{name} is '{old.value(name)}' in the old cluster, '{new.value(name)}' in the new one"
            survey.add(
                Severity.DIVERGENCE, "setting", old.name, detail, _SWITCH if name in AFTER_COPYING else _SETTINGS
            )
        survey.each_partition(old, min(old.partitions, new.partitions), self._compare_partition)

    def _compare_partition(self, topic: Topic, number: int, subject: str) -> None:
        survey, seen = self._survey, _Originals()
        new, old = survey.new.bounds(topic.name, number), survey.old.bounds(topic.name, number)
        counted = survey.report.compared["message"]
        found = self._align(topic, number, old, new, seen, with_times=True)
        check_retention(survey, topic, subject, seen.size_bytes)
        if seen.has_untimed and (found.lost or found.extra or found.uncopied):
            survey.add(Severity.NOTICE, "messages", subject, f"{UNTIMED}, so timestamps are not compared")
            survey.report.compared["message"] = counted
            found = self._align(topic, number, old, new, seen, with_times=False)
        self._report_messages(subject, found)
        if found.uncopied:
            self._report_uncopied(subject, found, seen.suspects)
        for name, bounds in (("old", old), ("new", new)):
            if bounds.stable < bounds.end:
                detail = f"the {name} cluster has an open transaction at offset {bounds.stable}"
                survey.add(Severity.LAG, "messages", subject, detail, "Wait until the transaction has ended")
        self._compare_groups(topic.name, number, found, new, old.end)

    def _align(
        self, topic: Topic, number: int, old: Bounds, new: Bounds, seen: _Originals, *, with_times: bool
    ) -> Alignment:
        survey, why_rejected = self._survey, self._survey.why_rejected(topic)

        def compared(records: Iterator[Record]) -> Iterator[Record]:
            return records if with_times else map(without_timestamp, records)

        def with_aborted(end: int) -> Iterator[Record]:
            return compared(survey.old.read(topic.name, number, old._replace(stable=end), "read_uncommitted"))

        def originals() -> Iterator[Record]:
            for record in survey.read_old(topic, number, old):
                if (problem := why_rejected(record)) or record.size_bytes > DEFAULT_REQUEST_BYTES:
                    seen.suspects[problem] = record
                if seen.first_offset is None:
                    seen.first_offset = record.offset
                seen.size_bytes += record.size_bytes
                seen.has_untimed |= record.timestamp == NO_TIMESTAMP
                yield record

        offsets = {offset for offset, _ in self._commits[topic.name, number].values() if offset is not None}
        arguments = compared(originals()), compared(survey.new.read(topic.name, number, new)), old.start, new, offsets
        if topic.cleans_by("compact"):
            try:
                found = align_compacted(*arguments, old_end=old.stable, with_aborted=with_aborted(old.stable))
            except sqlite3.OperationalError as error:
                raise CommandFailed(f"cannot write a temporary file: set TMPDIR to a larger disk ({error})") from None
        else:
            found = align(*arguments)
        if (last := found.before_first) is not None:  # Its original may be aborted instead of deleted.
            aborted = with_aborted(old.stable if seen.first_offset is None else seen.first_offset)
            if any(record.digest == last.digest for record in aborted):
                found.extra.add(last.offset)
                found.outlived.count -= 1
        return found

    def _report_messages(self, subject: str, found: Alignment) -> None:
        add = self._survey.add
        if found.lost:
            detail = f"the message at old offset {found.lost.first} is missing, changed or out of order in the copy"
            add(Severity.DIVERGENCE, "messages", subject, detail, _COPY_AGAIN)
        if found.extra:
            detail = (
                f"{number_of(found.extra.count, 'extra message')} (aborted, repeated or from another producer), "
                f"first at new offset {found.extra.first}"
            )
            add(Severity.DIVERGENCE, "extra-messages", subject, detail, _COPY_AGAIN)
        if found.outlived:
            detail = f"{number_of(found.outlived.count, 'message')} from before the old partition's start, not compared"
            add(Severity.NOTICE, "extra-messages", subject, detail)

    def _report_uncopied(self, subject: str, found: Alignment, suspects: dict[str, Record]) -> None:
        severity, remedy = Severity.LAG, _WAIT
        detail = f"{number_of(found.uncopied.count, 'message')} not copied, from old offset {found.uncopied.first}"
        for problem, record in sorted(suspects.items()):
            if record.offset < found.uncopied.first:
                continue
            detail += f"; offset {record.offset} has a message {problem or f'of {human_bytes(record.size_bytes)}'}"
            if problem:
                severity, remedy = Severity.DIVERGENCE, remedy_for(problem)
            else:
                remedy = (
                    "MirrorMaker stops at such a message unless it has the max.request.size from --print mirror-maker"
                )
        self._survey.add(severity, "messages", subject, detail, remedy)

    def _compare_groups(self, topic: str, number: int, found: Alignment, bounds: Bounds, old_end: int) -> None:
        for group, (old, new) in self._commits[topic, number].items():
            subject = f"{group} on {topic}:{number}"
            if old is None:
                if new != bounds.start:
                    detail, remedy = (
                        f"only the new cluster has an offset, {new}",
                        "Delete it with kafka-consumer-groups",
                    )
                    self._survey.add(Severity.DIVERGENCE, "group", subject, detail, remedy)
                continue
            if old > old_end:
                detail = f"old offset {old} is beyond the end, so auto.offset.reset decides on the next message"
                self._survey.add(Severity.DIVERGENCE, "group", subject, detail, "Reset the offset in the old cluster")
                continue
            if (position := found.positions.get(old)) is None:  # The report already has the missing messages.
                if new is None:
                    self._survey.add(Severity.LAG, "group", subject, "the group has no offset yet", _SWITCH)
                continue
            if not position.lowest <= old <= position.highest and self._survey.has_quix_state(group):
                self._survey.add_lost_state(subject)
            if new is not None and position.lowest <= new <= position.highest:
                continue
            if new is None:
                severity, problem = Severity.DIVERGENCE, "has no offset, so it would skip or repeat messages"
            elif bounds.start <= new < position.lowest:
                severity, problem = Severity.LAG, f"is at {new}, so it would repeat messages"
            else:
                severity, problem = Severity.DIVERGENCE, f"is at {new}, so it would skip messages"
            detail = f"old offset {old} is new offset {position.highest}, but the group {problem}"
            self._survey.add(severity, "group", subject, detail, _SWITCH)
            self.offsets[group].append((topic, number, position.highest))
