"""Runs a handler for each message of a queue. A message that fails three times becomes a dead letter.

Output:
    sent mail to ann@example.com
    dead letter: not-an-address
"""

import asyncio

from magnetar.client import EARLIEST, Backoff, DeadLetter, Message, connect


async def send_mail(message: Message) -> None:
    address = message.payload.decode()
    if "@" not in address:
        raise ValueError(f"invalid address: {address}")
    print("sent mail to", address)


async def main() -> None:
    async with connect() as client:
        async with client.producer("mails") as producer:
            await producer.send_many([b"ann@example.com", b"not-an-address"])

        async with client.queue_consumer(
            "mails", subscription="mailer", redelivery=Backoff(0.1, 60), dead_letter=DeadLetter(after=3)
        ) as queue:
            worker = asyncio.create_task(queue.run(send_mail, concurrency=8))
            async with client.reader("mails.mailer.dead", start=EARLIEST) as dead_letters:
                print("dead letter:", (await dead_letters.receive()).payload.decode())
            queue.stop()
            await worker


asyncio.run(main())
