"""A subscription's pause and limits hold for Celery's workers."""

import time

from celery_transport.world import World


def most_at_once(world):
    changes = sorted((one.time_s, step) for event, step in (("start", 1), ("done", -1)) for one in world.records(event))
    return max(sum(step for _, step in changes[:end]) for end in range(len(changes)))


def test_a_worker_waits_during_a_pause_and_keeps_the_concurrency_and_the_rate(tmp_path, url, client, namespace):
    subscriptions, names = client.admin.subscriptions, (f"{namespace}/celery", "celery")
    with World(tmp_path, url, {"lease_timeout": 2}) as world:
        world.start("one", "threads", "-c", "6")
        world.send("work", "first")
        world.until_done("first")
        subscriptions.pause(*names)
        subscriptions.limit(*names, concurrency=2)
        for number in range(8):
            world.send("work", f"slow {number}", 0.2)
        time.sleep(1)
        assert (len(world.records("start")), world.backlog()) == (1, 8)
        subscriptions.resume(*names)
        world.until_done(*(f"slow {number}" for number in range(8)))
        assert most_at_once(world) == 2
        subscriptions.limit(*names, rate=5, unset=["concurrency"])
        began_s = time.time()
        for number in range(10):
            world.send("work", f"quick {number}")
        world.until_done(*(f"quick {number}" for number in range(10)))
        assert 5 * (world.records("start")[-1].time_s - began_s) + 3 >= 10
        assert set(world.counts("start").values()) == {1}
        assert "Traceback" not in world.log("one")
