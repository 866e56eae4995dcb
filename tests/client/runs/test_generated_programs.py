"""Generated consumers, with threads, failures, Ctrl-C, forks, seeks and kills, behave as a plain model allows."""

import json
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from magnetar.client import testing

pytestmark = pytest.mark.process

MESSAGES = 1200
FORMS = ("stream", "loop", "plain worker", "async worker", "plain worker in asyncio", "async worker in asyncio")
SEEDS = [seed if seed < len(FORMS) else pytest.param(seed, marks=pytest.mark.long) for seed in range(48)]


class Model:
    """Knows which messages are done, and checks each event of a program against that."""

    def __init__(self, keys, threads, is_ordered):
        self.keys, self.threads, self.is_ordered = keys, threads, is_ordered
        self.done, self.previous, last = set(), {}, {}
        for number, key in enumerate(keys):
            self.previous[number], last[key] = last.get(key), number

    def check_process(self, log):
        running, done_here, latest = set(), set(), {}
        for event, number in ((event, int(text)) for event, text in map(str.split, log.splitlines())):
            if event == "seek":
                self.done, done_here, latest = set(), set(), {}
            elif event == "begin":
                assert number not in running | done_here, f"{number} is repeated without a crash"
                if self.is_ordered and (previous := self.previous[number]) is not None:
                    assert previous in self.done - running, f"{number} overtakes {previous}"
                    assert latest.get(self.keys[number], previous) == previous, f"{number} is out of order"
                running.add(number)
                assert len(running) <= self.threads
            else:
                running.remove(number)
                if event == "done":
                    latest[self.keys[number]] = number
                    done_here.add(number)
                    self.done.add(number)


def plan_of(seed, rng):
    form, key_ordered = FORMS[seed % len(FORMS)], seed // len(FORMS) % 3 != 1
    is_single = form == "stream" or (form == "loop" and key_ordered)
    return {
        "seed": seed,
        "form": form,
        "threads": 1 if is_single else rng.choice([1, 3, 8, 8]),
        "options": {
            "key_ordered": key_ordered,
            "ack_timeout": rng.choice([None, 600]),
            "prefetch": rng.choice([None, None, 40, 2000]),
        },
        "switch_interval": rng.choice([0.005, 0.00005]),
        "kill_at": rng.randrange(400, 800),
        "fork_at": rng.randrange(300),
        "seek_at": rng.randrange(300),
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_a_generated_program_handles_every_message_as_the_model_allows(server, client, topic, tmp_path, seed):
    rng = random.Random(seed)
    plan = {**plan_of(seed, rng), "server": server.address, "topic": topic}
    keys = list(map(str, rng.choices(range(rng.choice([2, 20, 500])), k=MESSAGES)))
    client.admin.topics.create(topic, partitions=rng.choice([1, 3]))
    with client.producer(topic) as producer:
        for number, key in enumerate(keys):
            producer.send_nowait(b"%d" % number, key=key)
    model = Model(keys, plan["threads"], plan["form"] == "stream" or plan["options"]["key_ordered"])

    for life, changes in enumerate([{}, {"kill_at": None, "seek_at": None}]):
        log, errors = tmp_path / f"log-{life}", tmp_path / f"errors-{life}"
        argument = json.dumps({**plan, **changes, "log": str(log)})
        command = [sys.executable, Path(__file__).with_name("generated_program.py"), argument]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
        with (
            errors.open("w") as stderr,
            subprocess.Popen(command, stdin=subprocess.PIPE, stderr=stderr, env=environment) as program,
        ):
            try:
                if life:
                    testing.wait_until_empty(client, topic, "s", timeout=120)
                    program.stdin.close()
                assert program.wait(120) == (0 if life else -signal.SIGKILL), errors.read_text()
            finally:
                program.kill()
        assert "Traceback" not in errors.read_text()
        model.check_process(log.read_text())
    assert model.done == set(range(MESSAGES))
