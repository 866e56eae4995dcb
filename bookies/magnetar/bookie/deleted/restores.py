"""Finds the topics that restores are copying, whose deleted ledgers must stay.

A restore hides its new topic until the copy is complete. The field `restoring` of that topic's record begins with the
name of the source and the restored time.
"""

import re
from contextlib import suppress

from magnetar.metadata import listing
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import DamagedRecord, decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.wire.names import SCHEDULE_SUFFIX

CLOCK_MARGIN_US = 60_000_000
"""The restored time and the time of a deletion come from different clocks."""

_SOURCE = re.compile(r"([^@]+)@(\d+)")
_MAY_HAVE_SOURCE = re.compile(rb"@\d")


async def restore_sources(metadata: MetadataStore, keyspace: Keyspace, begun_after_us: int) -> dict[str, int]:
    """Returns for each source the time from which its deletions are needed. Raises MetadataError.

    Args:
        begun_after_us: Older restores count as abandoned.
    """
    present, sources = (await compare_with_present(metadata, keyspace)).revision, dict[str, int]()
    async for item in listing.items(metadata, keyspace.topics_prefix(), at_least=present):
        if not _MAY_HAVE_SOURCE.search(item.value):
            continue
        with suppress(DamagedRecord):
            topic = decode_topic(item.value)
            if topic.created_us > begun_after_us and (found := _SOURCE.match(topic.restoring)):
                from_us = int(found[2]) - CLOCK_MARGIN_US
                for name in (found[1], found[1] + SCHEDULE_SUFFIX):
                    sources[name] = min(from_us, sources.get(name, from_us))
    return sources
