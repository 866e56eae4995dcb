"""Publishes messages one at a time and in bulk.

Output:
    stored 1001 messages
"""

import asyncio

from magnetar.client import connect


async def main() -> None:
    async with connect() as client, client.producer("clicks") as producer:
        # send() returns when the message is stored. Messages with the same key keep their order.
        await producer.send(b"/home", key="ann", properties={"browser": "firefox"})
        # send_many() publishes in batches, which is much faster than waiting for each message.
        await producer.send_many([f"/item/{number}".encode() for number in range(1000)])

        topic = await client.admin.topics.describe("clicks")
        print("stored", sum(shard.end_offset for shard in topic.shards), "messages")


asyncio.run(main())
