"""Sends requests through a queue and waits for their replies.

Any number of workers can serve the requests. Each requester reads the reply topic from its end, and recognizes its own
replies by a random id. A request can be handled twice, so the requester ignores replies that it is not waiting for.

Output:
    ['HELLO', 'WORLD']
    no reply within 0.1 s
"""

import asyncio
import uuid

from magnetar.client import LATEST, Message, Producer, Reader, connect


class Requester:
    def __init__(self, requests: Producer) -> None:
        self._requests = requests
        self._waiting: dict[str, asyncio.Future[bytes]] = {}

    async def request(self, payload: bytes, timeout: float = 30.0) -> bytes:
        """Returns the reply. Raises TimeoutError, after which the request may still be handled."""
        id = uuid.uuid4().hex
        reply = self._waiting[id] = asyncio.Future[bytes]()
        try:
            async with asyncio.timeout(timeout):
                await self._requests.send(payload, properties={"correlation-id": id})
                return await reply
        finally:
            del self._waiting[id]

    async def receive_replies(self, replies: Reader) -> None:
        async for message in replies:
            reply = self._waiting.get(message.properties.get("correlation-id", ""))
            if reply is not None and not reply.done():
                reply.set_result(message.payload)


async def main() -> None:
    async with (
        connect() as client,
        # The worker's side.
        client.queue_consumer("upper", subscription="workers") as queue,
        client.producer("upper.replies") as replies,
        # The requester's side. The reader is open before the first request is sent, so it misses no reply.
        client.reader("upper.replies", start=LATEST, create=True) as reader,
        client.producer("upper") as requests,
        asyncio.TaskGroup() as tasks,
    ):

        async def serve(request: Message) -> None:
            # The request is acknowledged when this function returns, which is after the reply is stored.
            properties = {"correlation-id": request.properties["correlation-id"]}
            await replies.send(request.payload.upper(), properties=properties)

        requester = Requester(requests)
        worker = tasks.create_task(queue.run(serve, stop_on=()))
        receiving = tasks.create_task(requester.receive_replies(reader))
        results = await asyncio.gather(requester.request(b"hello"), requester.request(b"world"))
        print([result.decode() for result in results])

        queue.stop()
        await worker
        try:
            await requester.request(b"anyone?", timeout=0.1)
        except TimeoutError:
            print("no reply within 0.1 s")
        receiving.cancel()


asyncio.run(main())
