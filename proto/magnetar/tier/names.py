"""Builds and parses the names of a cluster's objects.

    <store id>/cluster.json                 identifies the cluster
    <store id>/claims/<number>              shows which copy of the cluster uses the store
    <store id>/claims/conflict              two copies have used the store
    <store id>/topics/<tenant>/<namespace>/<topic>/<created_us>/
        <shard>/<number>.mgs                an archive object
        <shard>/<number>.mgs.new            its replacement, while a verification replaces it
        <shard>/below-<number>-<offset>     a marker: the objects and messages below these were trimmed
        <shard>/deleted                     a marker: the shard was deleted
        about/<number>.json                 a description of the topic; the highest number is the newest

Numbers have 20 decimal digits, so that names sort in numeric order. Valid topic names need no escaping.

Pure: this module does no I/O.
"""

import re
from enum import Enum
from typing import NamedTuple

from magnetar.wire.names import TopicName, is_name

STAGED_SUFFIX = ".new"

_NUMBER = "[0-9]{20}"
_TOPIC = re.compile(rf"([^/]+)/topics/([^/]+/[^/]+/[^/]+)/({_NUMBER})/(.+)")


class NameKind(Enum):
    """The kinds of objects in a topic's folder, with the patterns of their names."""

    OBJECT = re.compile(rf"(?P<shard_id>{_NUMBER})/(?P<number>{_NUMBER})\.mgs")
    STAGED = re.compile(rf"(?P<shard_id>{_NUMBER})/(?P<number>{_NUMBER})\.mgs{re.escape(STAGED_SUFFIX)}")
    BELOW = re.compile(rf"(?P<shard_id>{_NUMBER})/below-(?P<number>{_NUMBER})-(?P<offset>{_NUMBER})")
    DELETED = re.compile(rf"(?P<shard_id>{_NUMBER})/deleted")
    DESCRIPTION = re.compile(rf"about/(?P<number>{_NUMBER})\.json")


class TopicFolder(NamedTuple):
    """The folder of a topic. The creation time distinguishes topics that have had the same name."""

    store_id: str
    topic: str
    created_us: int

    @property
    def prefix(self) -> str:
        return f"{topics_prefix(self.store_id)}{TopicName.parse(self.topic)}/{self.created_us:020}/"

    @property
    def descriptions_prefix(self) -> str:
        return f"{self.prefix}about/"

    def description(self, number: int) -> str:
        return f"{self.descriptions_prefix}{number:020}.json"

    def shard_prefix(self, shard_id: int) -> str:
        return f"{self.prefix}{shard_id:020}/"

    def object(self, shard_id: int, number: int) -> str:
        return f"{self.shard_prefix(shard_id)}{number:020}.mgs"

    def below_marker(self, shard_id: int, number: int, offset: int) -> str:
        return f"{self.shard_prefix(shard_id)}below-{number:020}-{offset:020}"

    def deleted_marker(self, shard_id: int) -> str:
        return f"{self.shard_prefix(shard_id)}deleted"


class ParsedName(NamedTuple):
    """The parts of a name in a topic's folder. The numbers that its kind does not have are 0."""

    folder: TopicFolder
    kind: NameKind
    shard_id: int = 0
    number: int = 0
    offset: int = 0


def parse_name(name: str) -> ParsedName | None:
    """Returns the parts of a name, or None if it is not a known kind of name in a topic's folder."""
    outer = _TOPIC.fullmatch(name)
    if outer is None or not can_have_folder(outer[2]):
        return None
    for kind in NameKind:
        if inner := kind.value.fullmatch(outer[4]):
            numbers = {part: int(digits) for part, digits in inner.groupdict().items()}
            if max(numbers.values()) < 1 << 64:
                return ParsedName(TopicFolder(outer[1], outer[2], int(outer[3])), kind, **numbers)
    return None


def can_have_folder(topic: str) -> bool:
    """Returns whether the topic's full name can be a path in the store. The name of an internal topic cannot."""
    return all(map(is_name, topic.split("/")))


def topics_prefix(store_id: str) -> str:
    return f"{store_id}/topics/"


def cluster_name(store_id: str) -> str:
    return f"{store_id}/cluster.json"


def claims_prefix(store_id: str) -> str:
    return f"{store_id}/claims/"


def claim_name(store_id: str, number: int) -> str:
    return f"{claims_prefix(store_id)}{number:020}"


def claim_number(name: str) -> int:
    """Returns the number of a claim, or 0 if the name is not that of a claim."""
    found = re.fullmatch(rf"[^/]+/claims/({_NUMBER})", name)
    return int(found[1]) if found else 0


def conflict_name(store_id: str) -> str:
    return f"{claims_prefix(store_id)}conflict"
