"""Senders during and after outages."""

from __future__ import annotations

import pytest
from celery_transport.proxy import proxy_for
from celery_transport.world import World
from kombu import Producer
from kombu.exceptions import OperationalError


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
