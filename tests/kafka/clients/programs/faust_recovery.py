"""Counts the values of a topic, and publishes every count as "value count". Its changelog ends with a deletion.

Faust processes a message at least once, so the table remembers the offset that it counted last.
"""

import os
import sys

import faust

bootstrap, topic, folder = sys.argv[1:]
app = faust.App(
    f"{topic}-count",
    broker=[f"kafka://{address}" for address in bootstrap.split(",")],
    datadir=folder,
    topic_partitions=3,
    web_enabled=False,
    broker_session_timeout=15,
)
# Faust resumes its input before the recovery ends, and then clears its queues, which drops the messages in them.
app.flow_control.clear = lambda: None
table, output = app.Table("counts"), app.topic(f"{topic}-counts", key_serializer="raw", value_serializer="raw")


@app.agent(app.topic(topic, key_serializer="raw", value_serializer="raw"))
async def count(stream):
    async for event in stream.events():
        word = event.value.decode()
        total, counted, _ = table.get(word, (0, -1, ""))
        table["busy"] = True
        if event.message.offset > counted:
            total += 1
            table[word] = total, event.message.offset, os.urandom(20_000).hex()
        del table["busy"]
        await output.send(key=event.key, value=f"{word} {total}".encode())


sys.argv[1:] = ["worker", "--loglevel", "info"]
app.main()
