"""Stored consumer groups: what one version writes, the next ones read."""

from magnetar.kafka.groups.codec import (
    decode_group,
    decode_offset,
    encode_group,
    encode_offset,
    group_key,
    member_key,
    offset_key,
    parse_key,
)
from magnetar.kafka.groups.consumer_protocol import assigned_partitions, consumed_topics
from magnetar.kafka.groups.events import GroupOffset, GroupRecord, MemberRecord
from magnetar.kafka.groups.incremental.codec import decode_header, decode_member, encode_header, encode_member
from magnetar.kafka.groups.incremental.records import GroupHeader, Member, Subscription, Topic

METADATA = b"\0\1\0\0\0\2\0\1a\0\1b\0\0\0\0"
ASSIGNMENT = b"\0\1\0\0\0\1\0\1a\0\0\0\2\0\0\0\0\0\0\0\3\xff\xff\xff\xff"
MEMBERS = (
    MemberRecord("a-1", None, "a", "/127.0.0.1", 10.0, 60.0, METADATA, ASSIGNMENT),
    MemberRecord("b-1", "b", "b", "/127.0.0.1", 10.5, 60.0, b"", b""),
)
RECORD = GroupRecord(7, "consumer", "range", "a-1", MEMBERS)


def test_groups_and_offsets_are_read_as_they_were_written():
    assert decode_group(encode_group(RECORD, 5)) == (RECORD, 5)
    offset = GroupOffset("public/default/orders", 3, 1 << 40, "mark", 5)
    assert decode_offset(encode_offset(offset)) == offset
    assert parse_key(group_key("gruppe-ä")) == ("gruppe-ä", None)
    assert parse_key(offset_key("gruppe-ä", 9)) == ("gruppe-ä", 9)


def test_the_stored_bytes_stay_the_same():
    assert encode_offset(GroupOffset("t", 1, 2, "m", 3)).hex() == "0a01741001180222016d2803"
    assert (
        encode_group(GroupRecord(1, "consumer", "range", "x"), 2).hex()
        == "08011208636f6e73756d65721a0572616e676522017830"
        "02"
    )
    assert offset_key("g", 1) == b"o\0\0\0\0\0\0\0\1g"


def test_the_stored_bytes_of_an_incremental_group_stay_the_same():
    header = GroupHeader(3, {b"i": Topic("t", 2)})
    data = bytes.fromhex("0803 1208636f6e73756d6572 3004 3801 42080a01691201741802")
    assert (encode_header(header, 4), decode_header(data)) == (data, header)
    assert decode_header(encode_group(RECORD, 5)) is None
    subscription, assigned, revoking = Subscription(frozenset("t"), "p"), frozenset({(b"i", 0)}), frozenset({(b"i", 1)})
    member = Member("m", "s", "r", "c", "h", 0.005, "a", subscription, frozenset({b"i"}), 3, 2, 1, assigned, revoking)
    data = bytes.fromhex(
        "0a016d 120173 1a0172 220163 2a0168 3005 3a0161 420174 4a0170 520169 5803 6002 6801 "
        "72060a0169120100 7a060a0169120101"
    )
    assert (encode_member(member), decode_member(data)) == (data, member)
    assert member_key("\u00e4", "m") == b"m\0\2\xc3\xa4m"
    assert parse_key(member_key("\u00e4", "m")) == ("\u00e4", None)


def test_what_consumers_tell_each_other_is_shown_if_it_can_be_read():
    assert consumed_topics(RECORD._replace(members=MEMBERS[:1])) == {"a", "b"}
    assert assigned_partitions(RECORD, ASSIGNMENT) == {"a": [0, 3]}
    assert consumed_topics(RECORD) is None, "a member without metadata may consume anything"
    assert consumed_topics(RECORD._replace(protocol_type="connect")) is None
    assert consumed_topics(GroupRecord()) == frozenset()
    for end in range(len(ASSIGNMENT) - 4):
        assert assigned_partitions(RECORD, ASSIGNMENT[:end]) in ({}, {"a": []})


def test_an_offset_keeps_its_leader_epoch_or_the_lack_of_one():
    for epoch in (None, 0, 2):
        offset = GroupOffset("public/default/orders", 1, 5, leader_epoch=epoch)
        assert decode_offset(encode_offset(offset)) == offset
