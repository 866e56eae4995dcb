"""Publishes with a Kafka client, and consumes the message as a queue. Run `pip install confluent-kafka` first.

Output:
    ann 10 EUR
"""

import os

from confluent_kafka import Producer

from magnetar.client.sync import connect

producer = Producer({"bootstrap.servers": os.environ.get("KAFKA_SERVER", "localhost:9092")})
producer.produce("payments", key="ann", value="10 EUR")
producer.flush()

with (
    connect() as client,
    client.queue_consumer("payments", subscription="receipts") as queue,
    queue.receive() as message,
):
    print(message.key, message.payload.decode())
