"""The order of answers and events in one stream, with a client whose requests arrive at chosen moments."""

import asyncio
import itertools
import random

import pytest

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.sqlite_tables import KeyChange, Revision
from magnetar.metadata.server import watches
from magnetar.metadata.server.errors import RequestRejected
from magnetar.metadata.server.watch_stream import WatchStream

REVISIONS = 5
PROGRESS = pb.WatchRequest(progress=pb.WatchProgressRequest())


def create(watch_id, start_revision=1):
    return pb.WatchRequest(create=pb.WatchCreateRequest(key=b"k", watch_id=watch_id, start_revision=start_revision))


def cancel(watch_id):
    return pb.WatchRequest(cancel=pb.WatchCancelRequest(watch_id=watch_id))


class BusyClient:
    """Its next requests arrive while the server writes. So the server always has an answer to send."""

    def __init__(self, requests, per_write):
        self.received = []
        self._requests = iter(requests)
        self._per_write = per_write
        self._arrived = asyncio.Queue()
        self._send()

    async def read(self):
        return (await self._arrived.get()).SerializeToString()

    async def write(self, data):
        self.received.append(pb.WatchResponse.FromString(data))
        self._send()
        await asyncio.sleep(0)

    def _send(self):
        for request in itertools.islice(self._requests, self._per_write):
            self._arrived.put_nowait(request)


@pytest.fixture
def responses_to(monkeypatch):
    """What a busy client receives. The key `k` has changed in each revision, and each revision is a page."""
    monkeypatch.setattr(watches, "PAGE_CHANGES_MAX", 1)

    async def responses_to(requests, per_write=1):
        served = watches.Watches()
        served.start(1, 0)
        for number in range(1, REVISIONS + 1):
            served.append(Revision(number, (KeyChange(b"k", None, None),), 1))
        client = BusyClient(requests, per_write)
        stream = WatchStream(client, served, None, lambda revision: pb.ResponseHeader(revision=revision))
        running = asyncio.create_task(stream.run())
        for _ in range(20 * len(requests)):  # Nothing here waits for anything but a turn of the event loop.
            await asyncio.sleep(0)
        stream.end()
        with pytest.raises(RequestRejected):
            await running
        return client.received

    return responses_to


@pytest.mark.parametrize("per_write", [2, 50])
async def test_requests_without_a_pause_hold_back_neither_events_nor_progress(responses_to, per_write):
    others = [request for i in range(2, 202) for request in (create(i, start_revision=REVISIONS + 1), cancel(i))]
    responses = await responses_to([create(1), PROGRESS, *others], per_write)
    early = [response for response in responses[:200] if response.watch_id in (1, -1)]
    assert [event.kv.mod_revision for response in early for event in response.events] == [1, 2, 3, 4, 5]
    assert (early[-1].watch_id, early[-1].header.revision) == (-1, REVISIONS)


@pytest.mark.parametrize("seed", range(20))
async def test_events_come_between_the_creation_and_the_end_of_their_watch(responses_to, seed):
    choose = random.Random(seed)
    requests = [create(1)]
    requests += [choose.choice([create, create, cancel])(choose.randint(1, 3)) for _ in range(100)]
    requests += [cancel(1), create(1)]
    seen = {}
    for response in await responses_to(requests, choose.choice([2, 3, len(requests)])):
        if response.created:
            seen[response.watch_id] = []
        elif response.canceled:
            del seen[response.watch_id]
        else:
            revisions = seen[response.watch_id]
            revisions += [event.kv.mod_revision for event in response.events]
            assert revisions == list(range(1, len(revisions) + 1))
    assert len(seen[1]) == REVISIONS
