"""Whose a consumer group is."""

from magnetar.kafka.groups.authorization import CHECKED_MAX, is_foreign
from magnetar.kafka.groups.events import GroupRecord, MemberRecord
from magnetar.kafka.groups.group import ConsumerGroup


def group_of(*topics: str) -> ConsumerGroup:
    names = b"".join(len(topic).to_bytes(2, "big") + topic.encode() for topic in topics)
    metadata = b"\0\1" + len(topics).to_bytes(4, "big") + names
    member = MemberRecord("m", None, "client", "/host", 10.0, 10.0, metadata, b"")
    return ConsumerGroup(GroupRecord(1, "consumer", "range", "m", (member,)))


def test_a_group_belongs_to_those_who_may_consume_one_of_its_topics() -> None:
    assert not is_foreign(group_of("a", "b"), "t/n", "t/n/b".__eq__)
    assert is_foreign(group_of("a", "b"), "t/n", "t/n/c".__eq__)
    assert not is_foreign(group_of(), "t/n", "t/n/c".__eq__)


def test_a_group_of_many_topics_is_compared_with_few_grants() -> None:
    asked: list[str] = []

    def refuse(topic: str) -> bool:
        asked.append(topic)
        return False

    assert is_foreign(group_of(*map(str, range(100_000))), "t/n", refuse)
    assert len(asked) == CHECKED_MAX
