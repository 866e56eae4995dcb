"""A listing is whole, or an error."""

from typing import Any

import pytest

from magnetar.metadata import listing
from magnetar.metadata.listing import IncompleteListing, StaleListing, items, pages
from magnetar.metadata.store import MetadataUnavailable, Put, RangeResult
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore


async def stored(keys: int) -> MemoryStore:
    store = MemoryStore()
    for number in range(keys):
        await store.txn([], [Put(f"/a/{number:02}", b"")])
    await store.txn([], [Put("/b", b"")])
    return store


@pytest.mark.parametrize("keys", [0, 1, 3, 4, 7])
async def test_all_keys_come_once_and_in_order_whatever_the_size_of_a_page(keys: int) -> None:
    store = await stored(keys)
    wanted = [f"/a/{number:02}" for number in range(keys)]
    assert [item.key async for item in items(store, "/a/", page_keys=3)] == wanted
    assert [item.key async for item in items(store, "/a/", after="/a/01", page_keys=3)] == wanted[2:]


async def test_an_empty_listing_is_one_page_with_its_revision() -> None:
    store = await stored(0)
    assert [(page.items, page.revision) async for page in pages(store, "/a/")] == [((), 2)]


async def test_a_page_from_before_the_revision_that_is_asked_for_is_refused() -> None:
    store = await stored(3)
    assert len([item async for item in items(store, "/a/", at_least=5)]) == 3
    with pytest.raises(StaleListing, match="old data"):
        assert not [item async for item in items(store, "/a/", at_least=6)]


async def test_a_store_that_stops_answering_ends_the_listing_with_an_error() -> None:
    store = FaultyStore(await stored(7))
    found = items(store, "/a/", page_keys=3)
    assert [(await anext(found)).key for _ in range(3)] == ["/a/00", "/a/01", "/a/02"]
    store.silent = True
    with pytest.raises(MetadataUnavailable):
        await anext(found)


async def test_a_page_that_promises_more_and_has_nothing_is_no_end() -> None:
    store = FaultyStore(await stored(0))
    store.endless = True
    with pytest.raises(IncompleteListing, match="exceeds the page limit"):
        assert not [item async for item in items(store, "/a/")]


@pytest.mark.parametrize(
    ("limit", "value", "reads"),
    [("READ_KEYS_MAX", 40, [2, 8, 32, 40, 40]), ("READ_BYTES", 30 * len("/a/00"), [2, 8, 30, 30, 30])],
)
async def test_a_long_listing_reads_ever_more_at_once_and_still_yields_small_pages(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int, reads: list[int]
) -> None:
    store, asked = await stored(99), []
    read = store.range

    async def recorded(prefix: str, **options: Any) -> RangeResult:
        asked.append(options["limit"])
        return await read(prefix, **options)

    monkeypatch.setattr(store, "range", recorded)
    monkeypatch.setattr(listing, limit, value)
    found = [page async for page in pages(store, "/a/", page_keys=2)]
    assert asked == reads
    assert [item.key for page in found for item in page.items] == [f"/a/{number:02}" for number in range(99)]
    assert [(len(page.items), page.more) for page in found] == [(2, True)] * 49 + [(1, False)]
