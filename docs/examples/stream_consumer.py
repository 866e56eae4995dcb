"""Reads a topic in order, and continues where the previous consumer of the subscription stopped.

Output:
    first consumer: opened
    second consumer: paid
    second consumer: shipped
"""

from itertools import islice

from magnetar.client.sync import connect

with connect() as client:
    with client.producer("order-events") as producer:
        for event in (b"opened", b"paid", b"shipped"):
            producer.send(event, key="order-7")

    for name, count in (("first", 1), ("second", 2)):
        with client.stream_consumer("order-events", subscription="audit") as consumer:
            for message in islice(consumer, count):
                print(f"{name} consumer: {message.payload.decode()}")
                consumer.ack(message)  # Acknowledges this message and all earlier ones of its shard.
