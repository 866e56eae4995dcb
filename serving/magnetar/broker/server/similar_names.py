"""Suggests the existing name that a caller probably meant when a name does not exist.

`SimilarNames` serves administrative calls. It reads at most three pages of names, however many names exist: names that
start like the wrong name, the first names in its namespace, and the first names in the cluster.

`KnownTopicNames` serves lookups, and reads nothing. Clients look a topic up before they create it, and a program may
create thousands.
"""

import difflib
import heapq
import string
from collections.abc import Callable, Iterable, Iterator
from os.path import commonprefix

from magnetar.catalog.errors import NameNotFound
from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.outage import LastKnownRecords
from magnetar.metadata.store import MetadataError, MetadataStore
from magnetar.wire.names import TopicName, is_hidden

PAGE_NAMES = 200
COMPARED_MAX = 20
"""Maximum number of names compared in full, to save time. Those with the longest common prefix and suffix are chosen.
"""
ALIKE = 0.7
"""Minimum similarity, from 0 to 1. A name with one wrong letter in four still qualifies."""
FEW_TOPICS = 100
"""Up to this number of topics, a lookup compares all names. With more, it finds only names that differ by one typo."""
TYPED_LENGTHS = range(4, 65)
"""The lengths of the names that are searched for a typo. Shorter names are too alike, and longer ones are generated."""

_CHARACTERS = string.ascii_lowercase + string.digits + "_.-"


class KnownTopicNames:
    """Suggests topics from the broker's last known records."""

    def __init__(self, known: LastKnownRecords, keyspace: Keyspace) -> None:
        self._known = known
        self._keyspace = keyspace

    def similar(self, topic: str, may_see: Callable[[str], bool]) -> str:
        """Returns a similar topic that the caller may see, or "" if there is none."""
        root = self._keyspace.topics_prefix()
        records = self._known.recall_all(root)

        def is_shown(name: str) -> bool:
            return may_see(name) and not decode_topic(records[root + name].value).is_hidden

        if len(records) <= FEW_TOPICS:
            return nearest_topic(topic, filter(is_shown, (key.removeprefix(root) for key in records)))
        namespace, _, name = topic.rpartition("/")
        prefix = f"{root}{namespace}/"
        found = (f"{namespace}/{one}" for one in corrections(name) if prefix + one in records and one != name)
        return next(filter(is_shown, found), "")


class SimilarNames:
    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace

    async def not_found(
        self, topic: str, subscription: str = "", may_see: Callable[[str], bool] = lambda topic: True
    ) -> NameNotFound:
        """Returns the error for a name that does not exist, suggesting the most similar name if there is one.

        Only topics that the caller may see are suggested.
        """
        try:
            if subscription:
                meant = nearest(subscription, await self._subscriptions(topic))
            else:
                meant = nearest_topic(topic, filter(may_see, await self._topics(topic)))
        except MetadataError:
            meant = ""
        return NameNotFound(topic, subscription, meant)

    async def _subscriptions(self, topic: str) -> list[str]:
        page = await self._store.range(self._keyspace.subscriptions_prefix(topic), limit=PAGE_NAMES)
        names = [self._keyspace.parse_subscription(item.key)[1] for item in page.items]
        return [name for name in names if not is_hidden(name)]

    async def _topics(self, topic: str) -> set[str]:
        name = TopicName.parse(topic)
        namespace = self._keyspace.topics_prefix(name.tenant, name.namespace)
        found: set[str] = set()
        for prefix in (namespace + name.topic[: len(name.topic) // 2], namespace, self._keyspace.topics_prefix()):
            page = await self._store.range(prefix, limit=PAGE_NAMES)
            records = [decode_topic(item.value) for item in page.items]
            found |= {record.topic for record in records if not record.is_hidden}
        return found


def corrections(name: str) -> Iterator[str]:
    """Yields the name in lower case, and with one character removed, swapped with the next one, replaced or added."""
    if len(name) not in TYPED_LENGTHS:
        return
    yield name.lower()
    for at in reversed(range(len(name) + 1)):
        before, rest, after = name[:at], name[at:], name[at + 1 :]
        yield from (before + after, before + after[:1] + rest[:1] + after[1:])
        yield from [before + character + end for character in _CHARACTERS for end in (after, rest)]


def nearest(name: str, known: Iterable[str]) -> str:
    """Returns the most similar known name, ignoring case, or "" if none is similar enough."""
    wanted = name.lower()
    by_letters = {one.lower(): one for one in known}
    candidates = heapq.nlargest(COMPARED_MAX, by_letters, key=lambda one: _common_ends(wanted, one))
    alike = difflib.get_close_matches(wanted, candidates, n=1, cutoff=ALIKE)
    return by_letters[alike[0]] if alike else ""


def _common_ends(one: str, other: str) -> int:
    """Returns the length of the common prefix plus the length of the common suffix of two names."""
    pairs = ((one, other), (one[::-1], other[::-1]))
    return sum(len(commonprefix(pair)) for pair in pairs)  # noqa: RUF071  # letters are meant, not folders


def nearest_topic(topic: str, known: Iterable[str]) -> str:
    """Like `nearest`, but compares topic names without the namespace, and never suggests another tenant's topic.

    Ties go to the topic in the same namespace.
    """
    namespace, tenant = topic.rpartition("/")[0], topic.partition("/")[0]
    known = (one for one in known if one.partition("/")[0] == tenant)
    by_name = {
        one.rpartition("/")[2]: one for one in sorted(known, key=lambda one: one.rpartition("/")[0] == namespace)
    }
    return by_name.get(nearest(topic.rpartition("/")[2], by_name), "")
