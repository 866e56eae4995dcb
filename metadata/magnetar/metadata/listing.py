"""Lists all keys under a prefix of the metadata store, page by page. A listing either completes or raises."""

from __future__ import annotations

from collections.abc import AsyncIterator

from magnetar.metadata.store import KeyValue, MetadataStore, MetadataUnavailable, RangeResult

PAGE_KEYS = 500
PAGES_MAX = 100_000
"""The maximum number of pages. A longer listing raises an error instead of returning a partial result."""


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
    for _ in range(PAGES_MAX):
        page = await store.range(prefix, after=after, limit=page_keys)
        if page.revision < at_least:
            raise StaleListing(
                f"the metadata store responded with old data: prefix=`{prefix}` revision=`{page.revision}` "
                f"expected=`{at_least}`"
            )
        yield page
        if not page.more:
            return
        if not page.items:
            break
        after = page.items[-1].key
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
