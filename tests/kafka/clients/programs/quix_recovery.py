"""Counts the values of a topic, and publishes every count as "value count".

If its folder has the file `crash`, it dies between writing its changelog and committing its offsets.
"""

import os
import sys
from pathlib import Path

from quixstreams import Application

bootstrap, topic, folder = sys.argv[1:]
application = Application(
    broker_address=bootstrap,
    consumer_group=f"{topic}-count",
    auto_offset_reset="earliest",
    state_dir=folder,
    consumer_extra_config={"session.timeout.ms": 15_000},
)
commit = application._consumer.commit
application._consumer.commit = lambda **options: os._exit(9) if Path("crash").exists() else commit(**options)


def count(word, state):
    total = state.get("word", [0])[0] + 1
    state.set("word", [total, os.urandom(20_000).hex()])
    return f"{word} {total}"


words = application.dataframe(application.topic(topic, value_deserializer="str"))
words.apply(count, stateful=True).to_topic(application.topic(f"{topic}-counts", value_serializer="str"))
application.run()
