"""The Python client with its default settings. `cluster/pulsar_load.py` describes the arguments and the output."""

import os
import sys
import threading
import time
from functools import partial

import pulsar

KEYS, BURST, WINDOW = 17, 10, 500
TYPES = {
    "stream": pulsar.ConsumerType.Failover,
    "keyed": pulsar.ConsumerType.KeyShared,
    "queue": pulsar.ConsumerType.Shared,
}
url, topic, stop_file = sys.argv[1:]
window = threading.Semaphore(WINDOW)
output = os.dup(1)
os.dup2(2, 1)  # The client logs to stdout.


def say(line):
    os.write(output, f"{line}\n".encode())


def consume(name, consumer):
    while True:
        message = consumer.receive()
        say(f"received {message.data().decode()} {name} {message.partition_key()}")
        consumer.acknowledge(message)


def answered(number, result, _id):
    say(f"confirmed {number}" if result == pulsar.Result.Ok else f"failed {number} {result}")
    window.release()


client = pulsar.Client(url)
for name in [*TYPES] * 2:
    threading.Thread(target=consume, args=(name, client.subscribe(topic, name, TYPES[name])), daemon=True).start()
producer, number = client.create_producer(topic), 0
while not os.path.exists(stop_file):
    for _ in range(BURST):
        window.acquire()
        producer.send_async(b"%d" % number, partial(answered, number), partition_key=f"k{number % KEYS}")
        number += 1
    time.sleep(0.1)
say(f"sent {number}")
threading.Event().wait()
