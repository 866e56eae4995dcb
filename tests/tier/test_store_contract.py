"""Every object store follows the rules of `magnetar.tier.store`: memory, a folder, and a bucket of a real MinIO."""

import asyncio
import random
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from magnetar.runtime.bounded import bounded_map
from magnetar.tier.location import InvalidLocation, open_store
from magnetar.tier.store import BrowsableStore, ObjectMissing, StoreUnavailable
from magnetar.v1.tier_pb2 import TierLocation
from testing.memory_objects import MemoryStore
from testing.minio_server import SECRET, Minio
from testing.minio_server import minio as minio


def bucket(minio: Minio, **changes: str) -> BrowsableStore:
    return open_store(TierLocation(**{"url": minio.new_url(), **minio.options, **changes}))


@pytest.fixture(params=["memory", "folder", pytest.param("minio", marks=pytest.mark.system)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> BrowsableStore:
    if request.param == "minio":
        return bucket(request.getfixturevalue("minio"))
    return MemoryStore() if request.param == "memory" else open_store(TierLocation(url=tmp_path.as_uri()))


@pytest.fixture
def refusing_endpoint() -> Iterator[str]:
    """A port that this test owns and does not listen on."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


async def names(store: BrowsableStore, prefix: str = "") -> list[str]:
    return [found.name async for found in store.list(prefix)]


@pytest.mark.parametrize("size_bytes", [0, 1, 12 << 20])
async def test_an_object_is_never_overwritten(store: BrowsableStore, size_bytes: int) -> None:
    data = random.Random(1).randbytes(size_bytes)
    assert await store.create("a/b", data)
    assert not await store.create("a/b", b"other")
    assert await store.read("a/b") == data


async def test_one_of_several_concurrent_creations_wins(store: BrowsableStore) -> None:
    for name in "abcde":
        created = await asyncio.gather(*(store.create(name, bytes([writer]) * 1000) for writer in range(8)))
        assert created.count(True) == 1
        assert await store.read(name) == bytes([created.index(True)]) * 1000


@pytest.mark.parametrize("data", [b"", b"0123456789"])
async def test_a_range_is_read_like_a_slice(store: BrowsableStore, data: bytes) -> None:
    await store.create("a", data)
    for start in (0, 3, 9, 10, 11):
        for length in (None, 0, 1, 7, 1 << 30):
            found = await store.read("a", start, length)
            assert (type(found), found) == (bytes, data[start:][:length]), (start, length)


async def test_a_deleted_object_is_missing_and_its_name_is_free(store: BrowsableStore) -> None:
    await store.create("a/b/c", b"old")
    await store.delete("a/b/c")
    await store.delete("a/b/c")
    for length in (None, 0, 5):
        with pytest.raises(ObjectMissing, match="a/b/c"):
            await store.read("a/b/c", 0, length)
    assert (await names(store), await store.folders("")) == ([], [])
    assert await store.create("a/b/c", b"new")


async def test_a_listing_is_sorted_and_has_only_its_folder(store: BrowsableStore) -> None:
    created = ["t/a/2", "t/a.b/1", "t/a/10", "t/a-b/1", "t/ab/1", "t/A/1", "t/a/x/1", "t/file"]
    for name in created:
        await store.create(name, name.encode())
    assert await names(store) == sorted(created)
    assert await names(store, "t/a/") == ["t/a/10", "t/a/2", "t/a/x/1"]
    assert await store.folders("t/") == ["A", "a", "a-b", "a.b", "ab"]
    assert (await names(store, "u/"), await store.folders("u/")) == ([], [])
    async for found in store.list(""):
        assert found.size_bytes == len(found.name)
        assert found.created_us / 1e6 == pytest.approx(time.time(), abs=120)


async def test_a_listing_continues_after_the_first_page(minio: Minio) -> None:
    store, created = bucket(minio), [f"a/{number:04}" for number in range(1010)]
    await bounded_map(lambda name: store.create(name, b""), created, 4)
    assert await names(store, "a/") == created


async def test_a_url_confines_the_store_to_its_prefix(minio: Minio) -> None:
    url = minio.new_url()
    await bucket(minio, url=f"{url}/my%20streams/").create("a", b"")
    assert await names(bucket(minio, url=url)) == ["my streams/a"]
    assert await names(bucket(minio, url=f"{url}/my")) == []


async def assert_unavailable(store: BrowsableStore, reason: str) -> None:
    calls = store.read("a"), store.read("a", 1, 2), store.create("a", b""), store.delete("a"), store.folders("")
    for error in await asyncio.gather(*calls, names(store), return_exceptions=True):
        assert isinstance(error, StoreUnavailable)
        assert reason in str(error)
        assert "\n" not in str(error)
        assert SECRET not in str(error)


async def test_a_failure_is_never_reported_as_a_missing_object(
    minio: Minio, refusing_endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await assert_unavailable(bucket(minio, url="s3://no-such-bucket"), "NoSuchBucket")
    await assert_unavailable(bucket(minio, endpoint=refusing_endpoint), "Connection refused")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{SECRET}-wrong")
    await assert_unavailable(bucket(minio), "SignatureDoesNotMatch")


async def test_a_missing_folder_is_an_outage(tmp_path: Path) -> None:
    store = open_store(TierLocation(url=(tmp_path / "unmounted").as_uri()))
    for error in await asyncio.gather(store.read("a"), names(store), store.folders(""), return_exceptions=True):
        assert isinstance(error, StoreUnavailable)


async def test_the_endpoint_of_the_location_overrides_the_environment(
    minio: Minio, refusing_endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(name, refusing_endpoint)
    assert await bucket(minio).create("a", b"")


async def test_a_request_to_a_frozen_server_can_be_cancelled(minio: Minio) -> None:
    store = bucket(minio)
    await store.create("a", b"kept")
    with minio.frozen(), pytest.raises(TimeoutError):
        await asyncio.wait_for(store.read("a"), 0.1)
    assert await store.read("a") == b"kept"


@pytest.mark.parametrize("url", ["s3://a b", "s3://archive:9000", "s3://archive/a//b"])
def test_an_invalid_bucket_or_prefix_is_refused(minio: Minio, url: str) -> None:
    with pytest.raises(InvalidLocation):
        bucket(minio, url=url)
