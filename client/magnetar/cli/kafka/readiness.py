"""Finds what cannot be carried over from the old cluster, before anything is copied."""

from collections import defaultdict
from functools import partial

from magnetar.cli.framework.differences import Severity
from magnetar.cli.kafka.cluster import Unreadable
from magnetar.cli.kafka.contents import NO_TIMESTAMP, Tally
from magnetar.cli.kafka.settings import MESSAGE_BYTES, Topic, carried_over
from magnetar.cli.kafka.survey import TOO_LARGE, Survey
from magnetar.text.format import human_bytes, number_of

DELETE_REJECTED = "Delete these messages in the old cluster, or leave the topic out with --exclude-topics"
_RAISE_LIMIT = "Allow up to 64MiB with `magnetar cluster policy --max-message-bytes`"
UNTIMED = "some messages have no timestamp, and their copies get the time of copying"
_Jobs = defaultdict[tuple[str, int], dict[str, int]]
"""The offset of each Quix Streams job with state, by partition."""
_WEEK_MS = "604800000"
_ELSEWHERE = {
    "compression.type": ("producer", "Let the producers compress their messages"),
    "min.insync.replicas": ("1", "Choose the quorums with `magnetar topics policy`"),
    "remote.storage.enable": ("false", "Set up tiered storage with `magnetar tier`"),
}
"""The default and the replacement of the settings that are not carried over."""


def check_readiness(survey: Survey) -> None:
    jobs = _Jobs(dict)
    with survey.checking("group", "all groups"):
        for group in filter(survey.has_quix_state, survey.group_names() if survey.quix_changelogs else ()):
            for partition, offset in survey.old.committed(group).items():
                jobs[partition][group] = offset
    survey.each_topic(partial(_check_topic, survey, jobs))
    remedy = "Create the users and grants again. Grants cannot deny access or name a host"
    for noun, count in (("ACL", survey.old.count_acls), ("SCRAM user", survey.old.count_users)):
        try:
            if found := count():
                survey.add(Severity.NOTICE, "access", "cluster", f"{number_of(found, noun)} will not be copied", remedy)
        except Unreadable as error:
            survey.add(Severity.NOTICE, "access", "cluster", str(error), remedy)


def remedy_for(problem: str) -> str:
    """Returns the remedy for messages that the new cluster would reject."""
    if problem.startswith(TOO_LARGE):
        return f"{_RAISE_LIMIT}, and print MirrorMaker's settings afterwards. Otherwise, {DELETE_REJECTED.lower()}"
    return DELETE_REJECTED


def check_size_limit(survey: Survey, topic: Topic) -> None:
    if (allowed := int(topic.settings.get(MESSAGE_BYTES, 0))) > (limit := survey.new.message_bytes_max):
        detail = f"{MESSAGE_BYTES} is {allowed}, but the new cluster accepts at most {limit}"
        remedy = f"{_RAISE_LIMIT}, or check that no producer sends larger batches"
        survey.add(Severity.NOTICE, "setting", topic.name, detail, remedy)


def check_retention(survey: Survey, topic: Topic, subject: str, size_bytes: int) -> None:
    """Reports a partition whose copy would lose its oldest messages, which may happen only after the switch."""
    if topic.retention_bytes is not None and size_bytes > topic.retention_bytes:
        detail = f"a copy takes up to {human_bytes(size_bytes)} (uncompressed), so retention.bytes may shorten it"
        survey.add(Severity.DIVERGENCE, "setting", subject, detail, "Raise retention.bytes in both clusters")


def _check_topic(survey: Survey, jobs: _Jobs, topic: Topic) -> None:
    check_size_limit(survey, topic)
    for name, value in carried_over(topic, survey.new.message_bytes_max).items():
        # Kafka reports a retention that comes from `log.retention.hours` as a default.
        is_default = value == _WEEK_MS if name == "retention.ms" else name in topic.defaults
        if name not in topic.own and not is_default:
            detail = f"{name}={topic.value(name)} comes from the broker, so MirrorMaker may not copy it"
            survey.add(Severity.NOTICE, "setting", topic.name, detail, "Create the topics with --print topics")
    for name, (default, remedy) in _ELSEWHERE.items():
        if name in topic.own and topic.value(name) != default:
            survey.add(Severity.NOTICE, "setting", topic.name, f"{name}={topic.value(name)} is not copied", remedy)
    existing = survey.new.partitions.get(topic.name, 0)
    if existing > topic.partitions or any(survey.new.bounds(topic.name, number).end for number in range(existing)):
        detail = "the new cluster already has this topic, with messages or with more partitions"
        remedy = "Delete the new topic, or omit --before if copying has begun"
        survey.add(Severity.DIVERGENCE, "topic", topic.name, detail, remedy)
    survey.each_partition(topic, topic.partitions, partial(_check_messages, survey, jobs))


def _check_messages(survey: Survey, jobs: _Jobs, topic: Topic, number: int, subject: str) -> None:
    bounds, why_rejected = survey.old.bounds(topic.name, number), survey.why_rejected(topic)
    tallies = defaultdict[str, Tally](Tally)
    size_bytes, unchanged_to, has_untimed = 0, 0, False
    for record in survey.read_old(topic, number, bounds):
        tallies[why_rejected(record)].add(record.offset)
        size_bytes += record.size_bytes
        unchanged_to += record.offset == unchanged_to
        has_untimed |= record.timestamp == NO_TIMESTAMP
    if has_untimed:
        survey.add(Severity.NOTICE, "messages", subject, UNTIMED)
    check_retention(survey, topic, subject, size_bytes)
    for group, offset in jobs[topic.name, number].items():
        if offset > unchanged_to:
            survey.add_lost_state(f"{group} on {subject}")
    for problem, tally in tallies.items():
        if problem:
            detail = f"{number_of(tally.count, 'message')} {problem}, first at offset {tally.first}"
            survey.add(Severity.DIVERGENCE, "messages", subject, detail, remedy_for(problem))
    if (count := sum(tally.count for tally in tallies.values())) != bounds.stable:
        remedy = "Reset the programs that store offsets themselves, such as Flink, Spark and Quix Streams"
        survey.add(Severity.NOTICE, "offsets", subject, f"offset {bounds.stable} will become {count}", remedy)
    if bounds.stable < bounds.end:
        detail = f"the messages from offset {bounds.stable} on wait for an open transaction, and were not checked"
        survey.add(Severity.NOTICE, "messages", subject, detail)
