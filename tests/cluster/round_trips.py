"""Sends messages to every shard of the topic `orders` and consumes them, with the real client of each protocol.

Usage: round_trips.py [native=ADDRESS] [kafka=ADDRESS] [pulsar=ADDRESS] [ca=FILE token=SECRET] [owners=N]
"""

import random
import sys
import time
import uuid

OPTIONS = dict(argument.split("=", 1) for argument in sys.argv[1:])
CA, TOKEN = OPTIONS.get("ca"), OPTIONS.get("token")
WAIT_S = 60


def expect(values, receive):
    missing, deadline = set(values), time.monotonic() + WAIT_S
    while missing:
        assert time.monotonic() < deadline, f"{len(missing)} messages did not arrive"
        missing.discard(receive())


def native(address, name, values):
    from magnetar.client.sync import connect

    values.append(random.Random(name).randbytes(2 << 20))  # By default, nginx limits a request to 1 MiB.
    with connect(address, ca=CA, token=TOKEN) as client, client.queue_consumer("orders", subscription=name) as consumer:
        with client.producer("orders") as producer:
            for number, value in enumerate(values):
                producer.send(value, key=str(number))
        expect(values, lambda: consumer.receive(timeout=WAIT_S).payload)


def kafka(address, name, values):
    from confluent_kafka import Consumer, Producer

    settings = {"bootstrap.servers": address}
    if TOKEN:
        settings |= {"security.protocol": "SASL_SSL", "ssl.ca.location": CA}
        settings |= {"sasl.mechanism": "PLAIN", "sasl.username": "token", "sasl.password": TOKEN}
    producer = Producer(settings)
    partitions = producer.list_topics("orders", WAIT_S).topics["orders"].partitions
    for number, value in enumerate(values):
        producer.produce("orders", value, partition=number % len(partitions))
    assert producer.flush(WAIT_S) == 0
    assert len({one.leader for one in partitions.values()}) == int(OPTIONS.get("owners", 1))
    consumer = Consumer(settings | {"group.id": name, "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    expect(values, lambda: consumer.poll(WAIT_S).value())
    consumer.close()


def pulsar(address, name, values):
    from pulsar import AuthenticationToken, Client, ConsoleLogger, LoggerLevel

    options = {}
    if TOKEN:
        options = {"authentication": AuthenticationToken(TOKEN), "tls_trust_certs_file_path": CA}
    options["logger"] = ConsoleLogger(LoggerLevel.Warn)
    client = Client(f"pulsar{'+ssl' if TOKEN else ''}://{address}", tls_validate_hostname=True, **options)
    consumer, producer = client.subscribe("orders", name), client.create_producer("orders")
    for value in values:
        producer.send(value)
    expect(values, lambda: consumer.receive(WAIT_S * 1000).data())
    client.close()


if __name__ == "__main__":
    for protocol in kafka, pulsar, native:
        if address := OPTIONS.get(protocol.__name__):
            name = uuid.uuid4().hex
            protocol(address, name, [f"{name} {number}".encode() for number in range(32)])
