"""Lists all keys under a prefix of the metadata store, page by page. A listing either completes or raises."""

import asyncio
from collections.abc import AsyncIterator

from magnetar.metadata.store import KeyValue, MetadataStore, MetadataUnavailable, RangeResult

PAGE_KEYS = 500
READ_KEYS_MAX = 16_000
READ_BYTES = 4 << 20
"""A long listing reads up to READ_KEYS_MAX keys or about READ_BYTES at a time, and divides them into pages.

Each read has a high fixed cost in etcd, which counts many more keys than it returns.
"""
READ_GROWTH = 4
PAGE_PAUSE_S = 0.001
"""The pause between the pages of one read, in which the process serves its clients."""
PAGES_MAX = 100_000
"""The maximum number of reads. A longer listing raises an error instead of returning a partial result."""


class IncompleteListing(MetadataUnavailable):
    """The listing did not reach its end, so there may be keys that it has not returned."""


class StaleListing(MetadataUnavailable):
    """The store responded with data from a revision older than the required one."""


async def pages(
    store: MetadataStore, prefix: str, *, after: str = "", page_keys: int = PAGE_KEYS, at_least: int = 0
) -> AsyncIterator[RangeResult]:
    """Yields the keys under a prefix in pages, always at least one page.

    The caller has seen all keys only if it iterates to the end. A key that changes during the listing is returned in
    the state it has when its page is read, and never in a state older than revision `at_least`.

    Raises:
        MetadataUnavailable: The store did not respond, or the listing is stale or incomplete.
    """
    read_keys = page_keys
    for _ in range(PAGES_MAX):
        read = await store.range(prefix, after=after, limit=read_keys)
        if read.revision < at_least:
            raise StaleListing(
                f"the metadata store responded with old data: prefix=`{prefix}` revision=`{read.revision}` "
                f"expected=`{at_least}`"
            )
        for start in range(0, len(read.items) or 1, page_keys):
            if start:
                await asyncio.sleep(PAGE_PAUSE_S)
            end = start + page_keys
            yield RangeResult(read.items[start:end], read.revision, read.more or end < len(read.items))
        if not read.more:
            return
        if not read.items:
            break
        after = read.items[-1].key
        size_bytes = sum([len(item.key) + len(item.value) for item in read.items])
        fitting = READ_BYTES * len(read.items) // size_bytes
        read_keys = max(page_keys, min(READ_GROWTH * read_keys, fitting, READ_KEYS_MAX))
    raise IncompleteListing(
        f"a listing of the metadata store exceeds the page limit: check the store: prefix=`{prefix}`"
    )


async def items(
    store: MetadataStore, prefix: str, *, after: str = "", page_keys: int = PAGE_KEYS, at_least: int = 0
) -> AsyncIterator[KeyValue]:
    """Yields the keys from `pages` one at a time."""
    async for page in pages(store, prefix, after=after, page_keys=page_keys, at_least=at_least):
        for item in page.items:
            yield item
