"""Calls that several brokers can answer: one may be slow, or end before it has answered."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._transport import bootstrap
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.broker_error import REFUSED, BrokerError, unavailable
from magnetar.client.admin import BookieServers, BrokerServers, Topics
from magnetar.client.errors import OperationRefused
from magnetar.v1 import admin_pb2, repair_pb2


class SlowFirstBroker:
    """Both carry the call out, and the second one is faster."""

    is_draining = True

    async def call(self, address: str, *_: Any) -> bytes:
        was_draining, self.is_draining = self.is_draining, False
        for _ in range(100 * (address == "slow")):
            await asyncio.sleep(0)
        return admin_pb2.UndrainBrokerResponse(was_draining=was_draining).SerializeToString()


@pytest.fixture
async def lifetime() -> AsyncIterator[Lifetime]:
    lifetime = Lifetime("client")
    lifetime.begin()
    lifetime.opened()
    yield lifetime
    lifetime.close()
    lifetime.end()


async def test_a_slow_broker_ends_a_drain_alone(lifetime: Lifetime, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another one would answer that there was none."""
    monkeypatch.setattr(bootstrap, "SILENCE_S_MAX", 0)
    rpc: Any = SlowFirstBroker()
    brokers = Brokers(rpc, ("slow", "fast"), 60)
    assert await BrokerServers(lambda: brokers, lifetime).undrain("broker0")


class ScanningBrokers:
    """The first broker has not finished a listing until it was checked three times. A frozen one fails the checks."""

    def __init__(self, *, is_frozen: bool) -> None:
        self.listing: list[str] = []
        self._is_frozen = is_frozen
        self._checks = 0
        self._finished = asyncio.Event()

    async def call(self, address: str, method: str, *_: Any) -> bytes:
        if method.endswith("ClusterLevel"):
            if self._is_frozen:
                raise unavailable("the broker does not respond")
            self._checks += 1
            if self._checks == 3:
                self._finished.set()
        else:
            self.listing.append(address)
            if address == "first":
                await self._finished.wait()
        return b""


@pytest.mark.parametrize(("is_frozen", "listing"), [(False, ["first"]), (True, ["first", "second"])])
async def test_a_long_listing_is_sent_to_another_broker_only_if_the_first_stops_responding(
    lifetime: Lifetime, monkeypatch: pytest.MonkeyPatch, is_frozen: bool, listing: list[str]
) -> None:
    monkeypatch.setattr(bootstrap, "SILENCE_S_MAX", 0)
    rpc: Any = ScanningBrokers(is_frozen=is_frozen)
    brokers = Brokers(rpc, ("first", "second"), 60)
    assert await BookieServers(lambda: brokers, lifetime).list() == []
    assert rpc.listing == listing


async def test_a_topic_with_many_shards_is_described_by_one_broker(
    lifetime: Lifetime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "SILENCE_S_MAX", 0)
    rpc: Any = ScanningBrokers(is_frozen=False)
    brokers, no_client = Brokers(rpc, ("first", "second"), 60), cast(Any, None)
    await Topics(lambda: brokers, lifetime, no_client).describe("t")
    assert rpc.listing == ["first"]


class EndingBroker:
    """The first broker ends after it has removed a bookie, and before it answers."""

    def __init__(self, *bookies: str) -> None:
        self.bookies = {*bookies}

    async def call(self, address: str, method: str, data: bytes, _timeout_s: float) -> bytes:
        if method.endswith("ListBookies"):
            bookies = [admin_pb2.BookieDescription(bookie_id=name) for name in self.bookies]
            return admin_pb2.ListBookiesResponse(bookies=bookies).SerializeToString()
        request = repair_pb2.DecommissionBookieRequest.FromString(data)
        if request.bookie_id not in self.bookies:
            raise BrokerError(REFUSED, "there is no such bookie")
        if not request.dry_run:
            self.bookies.remove(request.bookie_id)
            raise unavailable("the connection broke")
        return b""


async def test_a_bookie_is_decommissioned_although_the_answer_is_lost(lifetime: Lifetime) -> None:
    """Else a script that repeats the command until it succeeds would never end."""
    rpc: Any = EndingBroker("bookie0", "bookie1")
    brokers = Brokers(rpc, ("ending", "other"), 60)
    bookies = BookieServers(lambda: brokers, lifetime)
    await bookies.decommission("bookie0", dry_run=True)
    await bookies.decommission("bookie0")
    assert rpc.bookies == {"bookie1"}
    with pytest.raises(OperationRefused, match="no such bookie"):
        await bookies.decommission("bookie0")
