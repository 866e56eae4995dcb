"""Sends requests through a queue and waits for their replies. Any number of workers can serve the requests.

Output:
    ['HELLO', 'WORLD']
    no reply within 0.1 s
"""

import asyncio

from magnetar.client import Message, connect


async def shout(request: Message) -> None:
    await request.areply(request.payload.upper())


async def main() -> None:
    async with connect() as client, client.queue_consumer("upper", subscription="workers") as queue:
        worker = asyncio.create_task(queue.run(shout, stop_on=()))
        results = await asyncio.gather(client.request("upper", b"hello"), client.request("upper", b"world"))
        print([result.decode() for result in results])

        queue.stop()
        await worker
        try:
            await client.request("upper", b"anyone?", timeout=0.1)
        except TimeoutError:  # The job stays in the queue, and runs when a worker starts.
            print("no reply within 0.1 s")


asyncio.run(main())
