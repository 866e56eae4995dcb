"""A broker and three bookies in this process, which keep copies of the metadata."""

from magnetar.bookie.metadata_copy import rebuilding
from magnetar.bookie.metadata_copy.rebuilding import Options, Sources
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.client import EARLIEST, LATEST, connect
from magnetar.ledger.barrier import BarrierStore
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Cluster
from testing.faulty_store import FaultyStore
from testing.memory_copy_store import MemoryCopyStore
from testing.memory_store import MemoryStore

NAMES = ("bookie0", "bookie1", "bookie2")
SEGMENT_BYTES = 64 << 10


class CopiedCluster(Cluster):
    """A cluster whose bookies keep copies, and whose broker waits for them."""

    def __init__(self, folder):
        super().__init__(folder)
        self.copies = {name: MemoryCopyStore() for name in NAMES}

    async def start(self, **settings):
        for name in NAMES:
            await self.start_bookie(name, copy=self.copies[name])
        directory, plain = self.new_directory(), self.store
        await directory.start()
        self._directories.append(directory)
        self.store = self.barrier = BarrierStore(plain, KEYSPACE, directory, 2)
        await self.barrier.start()
        self.broker = await self.start_broker(segment_bytes=SEGMENT_BYTES, **settings)
        self.store = plain

    def client(self):
        return connect(self.broker.address, timeout=PATIENCE_S)

    async def publish(self, *payloads):
        async with self.client() as client, client.producer(TOPIC, compression="none") as producer:
            for payload in payloads:
                await producer.send(payload)

    async def read(self):
        async with self.client() as client, client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
            return [message.payload async for message in reader]

    async def hold_copies(self, *names, held=True):
        """To a broker, a frozen copy looks like that of a bookie which is cut off from the store."""
        for name in names:
            await self.bookies[name].metadata_copy.freeze(held)

    async def lose_store(self):
        await self.kill(self.broker)
        await self.stop()
        self.brokers, self.bookies, self._directories = [], {}, []
        self.store = FaultyStore(MemoryStore())

    def sources(self, names=NAMES):
        return Sources(names, lambda name: CopyService(name, self.copies[name]), lambda _: "")

    async def rebuild(self, names=NAMES, **options):
        options = Options(has_servers=False, **options)
        return await rebuilding.rebuild(self.store, self.sources(names), options, now_us=self.now_us())
