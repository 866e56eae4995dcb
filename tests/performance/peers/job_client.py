"""Publishes jobs at a fixed rate and handles them in a queue's worker, with each client's default settings.

Usage: job_client.py SYSTEM ADDRESS. Each line of stdin has a number of jobs and a rate, and gets a line of JSON.
"""

import asyncio
import json
import os
import struct
import sys
import time

IN_FLIGHT_MAX = 200
PADDING = bytes(200)
TURN_S_MAX = 120.0


async def magnetar(address, handled):
    from magnetar.client import connect

    client = await connect(address).__aenter__()
    producer = await client.producer("jobs").__aenter__()
    queue = await client.queue_consumer("jobs", subscription="workers").__aenter__()

    async def handle(message):
        handled(message.payload)

    return producer.send, (client, asyncio.create_task(queue.run(handle)))


async def nats(address, handled):
    import nats

    async def handle(message):
        handled(message.data)

    await asyncio.sleep(5)  # The servers have to elect a leader first.
    stream = (await nats.connect(address.split(",")[0])).jetstream(timeout=30)
    await stream.add_stream(name="jobs", subjects=["jobs"], num_replicas=3)
    return lambda body: stream.publish("jobs", body), await stream.subscribe("jobs", queue="workers", cb=handle)


async def pulsar(address, handled):
    import pulsar

    def handle(consumer, message):
        handled(message.data())
        consumer.acknowledge(message)

    async def send(body):
        sent = loop.create_future()
        producer.send_async(body, lambda *_: loop.call_soon_threadsafe(sent.set_result, None))
        await sent

    await asyncio.sleep(15)  # The port opens before the default namespace exists.
    loop = asyncio.get_running_loop()
    client = pulsar.Client(address, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull))
    consumer = client.subscribe("jobs", "workers", pulsar.ConsumerType.Shared, message_listener=handle)
    producer = client.create_producer("jobs")
    return send, (client, consumer)


async def turn(send, latencies_s, count, rate):
    """A job's latency counts from the time at which it was due, so a client that falls behind is not favoured."""
    latencies_s.clear()
    began_s, cpu_s, sending = time.monotonic(), time.process_time(), []
    async with asyncio.timeout(TURN_S_MAX):
        for number in range(count):
            due_s = began_s + number / rate
            await asyncio.sleep(due_s - time.monotonic())
            sending.append(asyncio.ensure_future(send(struct.pack("d", due_s) + PADDING)))
            if number >= IN_FLIGHT_MAX:
                await sending[number - IN_FLIGHT_MAX]
        await asyncio.gather(*sending)
        while len(latencies_s) < count:  # noqa: ASYNC110  Pulsar's client handles jobs in another thread.
            await asyncio.sleep(0.02)
    latencies_s.sort()
    return {
        "cpu_s": time.process_time() - cpu_s,
        "p50_s": latencies_s[count // 2],
        "p99_s": latencies_s[count * 99 // 100],
    }


async def main(system, address):
    latencies_s = []

    def handled(body):
        latencies_s.append(time.monotonic() - struct.unpack_from("d", body)[0])

    send, _kept = await {"magnetar": magnetar, "nats": nats, "pulsar": pulsar}[system](address, handled)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await turn(send, latencies_s, *map(int, line.split()))), flush=True)
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
