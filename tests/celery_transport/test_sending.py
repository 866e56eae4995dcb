"""Senders during and after outages, and blocks that send tasks together."""

import contextvars
import itertools
import json
import time
from contextlib import contextmanager, nullcontext

import pytest
from celery import group, signature
from celery_transport.proxy import proxy_for
from celery_transport.world import World, until
from kombu import Producer
from kombu.exceptions import OperationalError

from magnetar.client import EARLIEST, LATEST
from magnetar.integrations.celery import Refused, _batch, _calls, batch

LIMIT_S = 0.2


@pytest.fixture
def proxy(url):
    with proxy_for(url) as proxy:
        yield proxy


@pytest.mark.parametrize("urls", [1, 2])
@pytest.mark.parametrize("retry", [True, False])
def test_a_producer_that_is_kept_as_in_beat_sends_again_after_an_outage(tmp_path, proxy, urls, retry):
    with World(tmp_path, [proxy.url] * urls) as world, world.app.connection_for_write() as connection:
        producers = Producer(connection), Producer(connection.channel())
        for producer in producers:
            world.send("work", "before", producer=producer)
        proxy.state = "down"
        for producer in producers:
            with pytest.raises(OperationalError):
                world.send("work", "during", producer=producer, retry_policy={"max_retries": 1})
        proxy.state = "up"
        for producer in producers:
            world.send("work", "after", producer=producer, retry=retry)
        assert world.backlog() == 4


@contextmanager
def failing_soon():
    began_s = time.monotonic()
    with pytest.raises(OperationalError):
        yield
    assert time.monotonic() - began_s < 3.5  # A probe without the limit alone takes 4 seconds.


@pytest.mark.parametrize("state", ["down", "hung", "without brokers"])
@pytest.mark.parametrize("urls", [1, 2])
def test_a_time_limit_covers_connecting_declaring_and_all_retries(tmp_path, proxy, state, urls):
    with World(tmp_path, [proxy.url] * urls) as world:
        for _ in "a new connection", "an open connection":
            proxy.state = state
            for options in {"retry": False}, {"retry_policy": {"max_retries": None}}:
                with failing_soon():
                    world.send("work", "during", timeout=LIMIT_S, **options)
            proxy.state = "up"
            world.send("work", "after")
        assert world.backlog() >= 2


@pytest.mark.parametrize("state", ["hung", "without brokers"])
def test_socket_timeout_limits_each_request(tmp_path, proxy, state):
    proxy.state = state
    with World(tmp_path, proxy.url, {"socket_timeout": str(LIMIT_S / 2)}) as world, failing_soon():
        world.send("work", "during")


def test_a_call_without_a_time_limit_uses_its_retries_however_long_they_take(tmp_path, proxy, monkeypatch):
    with World(tmp_path, proxy.url) as world:
        with batch():
            world.send("work", "first")
        minutes = itertools.count()
        monkeypatch.setattr(_calls, "monotonic", lambda: time.monotonic() + 60 * next(minutes))
        proxy.responses_to_lose = 2
        world.send("work", "patient")
        assert world.backlog() == 2


@pytest.mark.parametrize("state", ["hung", "without brokers"])
def test_the_timeout_of_a_block_covers_connecting_and_declaring(tmp_path, proxy, state):
    proxy.state = state
    with World(tmp_path, proxy.url) as world, failing_soon(), batch(timeout=LIMIT_S):
        world.send("work", "during")


def names_in(client, topic):
    with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [json.loads(message.payload)[0][0] for message in reader]


def test_a_block_stores_each_task_once_in_few_requests(tmp_path, proxy, client, namespace, monkeypatch):
    monkeypatch.setattr(_batch, "LINGER_S", 60)
    with World(tmp_path, proxy.url, {"priority_steps": [0, 5]}) as world:
        with batch() as sent:
            group(signature("work", [number], app=world.app) for number in range(100)).delay()
            world.send("work", "unimportant", priority=9)
            world.send("work", "delayed", countdown=600)
            assert len(sent.unconfirmed) == 102
            proxy.responses_to_lose = 2
        assert (sent.unconfirmed, proxy.publishes) == ([], 3 + 2 + 2)  # Two requests announce the second level.
        assert names_in(client, f"{namespace}/celery") == list(range(100))
        assert names_in(client, f"{namespace}/celery__p5") == ["unimportant"]
        assert world.app.control.purge() == 102


@pytest.mark.parametrize("block", [batch, nullcontext])
def test_the_time_of_retries_counts_towards_the_delay_of_a_task(tmp_path, proxy, block):
    with World(tmp_path, proxy.url) as world:
        world.send("work", "first")
        retries = {"interval_start": 0.2, "max_retries": 10}
        proxy.responses_to_lose = 3
        with block():
            world.send("work", "delayed", countdown=600, retry_policy=retries)
        assert 0 < proxy.delays_s[-1] < proxy.delays_s[0] <= 590
        assert world.app.control.purge() == 2


def test_no_way_of_leaving_or_waiting_in_a_block_keeps_a_task_back(tmp_path, url, client, namespace):
    with World(tmp_path, url) as world:

        def fail_in_block():
            with batch():
                world.send("work", "before an exception")
                raise KeyError

        with batch():
            world.send("work", "awaited")
            until(lambda: world.backlog() == 1)
            world.send("work", "outer")
            with pytest.raises(KeyError):
                fail_in_block()
            assert world.backlog() == 3
            context = contextvars.copy_context()
        context.run(world.send, "work", "late")
        assert names_in(client, f"{namespace}/celery") == ["awaited", "outer", "before an exception", "late"]


def test_a_block_that_fails_names_its_unconfirmed_tasks_and_buffers_only_so_many(tmp_path, proxy):
    with World(tmp_path, proxy.url) as world:
        world.send("work", "first")
        proxy.state, ids = "hung", []
        with failing_soon(), batch(timeout=1) as sent:
            ids.extend(world.send("work", "x" * (1 << 20)).id for _ in range(100))
        assert sent.unconfirmed == ids
        assert 1 <= len(ids) <= 4


def test_too_large_a_task_fails_its_block_but_not_the_tasks_before_it(tmp_path, url):
    with World(tmp_path, url) as world:
        with pytest.raises(Refused, match="compression"), batch() as sent:
            ids = [world.send("work", name).id for name in ("small", "x" * (5 << 20))]
        assert (sent.unconfirmed, world.backlog()) == (ids[1:], 1)
