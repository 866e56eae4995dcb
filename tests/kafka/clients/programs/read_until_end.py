"""Reads a topic with kafka-python from an offset until it receives the key "end". Prints the offsets and keys."""

import sys

from kafka import KafkaConsumer, TopicPartition

bootstrap, topic, start = sys.argv[1:]
consumer = KafkaConsumer(bootstrap_servers=bootstrap, api_version=(2, 5, 0))
consumer.assign([TopicPartition(topic, 0)])
consumer.seek(TopicPartition(topic, 0), int(start))
for message in consumer:
    if message.key == b"end":
        break
    print(message.offset, message.key.decode())
