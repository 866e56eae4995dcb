"""Celery's own workers, with each pool."""

import threading
import time

import pytest
from celery import chord, signature
from celery_transport.world import PATIENCE_S, World, until

from magnetar.client import EARLIEST, LATEST
from magnetar.integrations.celery import Refused
from magnetar.integrations.celery._messages import EARLY_S

SHORT_LEASE = {"lease_timeout": 2}


def dead_letters(client, namespace):
    with client.reader(f"{namespace}/celery.celery.dead", start=EARLIEST, stop=LATEST) as reader:
        return list(reader)


@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(pool, marks=pytest.mark.long) for pool in ("gevent", "threads"))]
)
def test_a_pool_runs_each_task_once_and_obeys_commands(tmp_path, url, pool):
    with World(tmp_path, url, {"lease_timeout": 4}, has_routes=True) as world:
        world.start("one", pool, "-c", "3", "--max-tasks-per-child", "2")
        world.send("work", "longer than a lease", 5.0, pool == "gevent")
        for number in range(3):
            world.send("parent", f"child {number}")
        world.send("flaky", "retried")
        world.send("work", "routed", exchange="media", routing_key="news.sport.today")
        world.send("work", "broadcast", queue="everyone")
        sent_s = time.time()
        world.send("work", "delayed", countdown=1)
        with pytest.raises(Refused, match="no queue is bound"):
            world.send("work", "lost", exchange="media", routing_key="weather")
        world.until_done(
            "longer than a lease", "child 0", "child 1", "child 2", "retried", "routed", "broadcast", "delayed"
        )
        assert world.app.control.ping(timeout=PATIENCE_S, limit=1) == [{"one@test": {"ok": "pong"}}]
        world.app.control.shutdown()
        assert world.workers["one"].wait(PATIENCE_S) == 0
        assert world.backlog() == 0
        assert set(world.counts("start").values()) == {1}
        assert next(one.time_s for one in world.records("start") if one.name == "delayed") >= sent_s + 1
        assert "Traceback" not in world.log("one")


def test_a_deployment_uses_up_no_attempt_and_a_revoked_task_stays_revoked(tmp_path, url, client, namespace):
    with World(tmp_path, url, {"max_deliveries": 1}) as world:
        world.send("gate", "running")
        revoked = [world.send("work", "revoked", countdown=countdown) for countdown in (0, 1)]
        world.send("work", "stamped", stamped_headers=["batch"], batch="7")
        world.send("work", "kept")
        world.start("old", "solo", "--prefetch-multiplier", "10")
        until(lambda: world.counts("start"))
        world.app.control.revoke([result.id for result in revoked])
        world.app.control.revoke_by_stamped_headers({"batch": "7"})
        world.workers["old"].terminate()
        (tmp_path / "open").touch()
        assert world.workers["old"].wait(PATIENCE_S) == 0
        world.start("new", "solo")
        until(lambda: world.backlog() == 0, 30)  # Well before the leases of the old worker would end.
        assert world.counts("start") == {"running": 1, "kept": 1}
        assert dead_letters(client, namespace) == []


@pytest.mark.long
def test_a_task_that_kills_its_process_or_is_unknown_becomes_a_dead_letter(tmp_path, url, client, namespace):
    with World(tmp_path, url, {"max_deliveries": 2}) as world:
        world.send("crash", "poison")
        world.send("unknown")
        world.start("one", "prefork", "-c", "1")
        until(lambda: world.backlog() == 0)
        assert world.counts("start") == {"poison": 2}
        reasons = sorted(letter.properties["dead-letter.reason"] for letter in dead_letters(client, namespace))
        assert [reason.split()[1] for reason in reasons] == ["application", "worker"]
        (tmp_path / "fixed").touch()
        client.admin.topics.redrive(f"{namespace}/celery.celery.dead")
        world.until_done("poison")


@pytest.mark.long
def test_a_task_that_kills_the_whole_worker_takes_no_other_task_with_it(tmp_path, url, client, namespace):
    with World(tmp_path, url, {**SHORT_LEASE, "max_deliveries": 4}) as world:
        world.send("crash", "poison", True)
        for name in "abc":
            world.send("work", name)
        for number in range(20):
            process = world.launch(str(number), "worker", "-P", "solo")
            until(lambda process=process: process.poll() is not None or world.backlog() == 0)
            if process.poll() is None:
                break
            time.sleep(3)  # The leases end together, so the next worker gets all the tasks at once.
        assert world.counts("done").keys() == set("abc")
        assert [b"poison" in letter.payload for letter in dead_letters(client, namespace)] == [True]


@pytest.mark.long
def test_the_broker_keeps_a_delayed_task_and_beat_events_and_chords_work(tmp_path, url):
    (tmp_path / "results").mkdir()
    settings = {
        "result_backend": f"file://{tmp_path}/results",
        "beat_schedule": {"tick": {"task": "work", "schedule": 1, "args": ["tick"]}},
    }
    with World(tmp_path, url, SHORT_LEASE, **settings) as world, world.app.connection_for_read() as connection:
        events = []
        receiver = world.app.events.Receiver(connection, handlers={"*": events.append})
        thread = threading.Thread(target=receiver.capture)
        thread.start()
        try:
            sent_s, delayed = time.time(), world.send("work", "delayed", countdown=EARLY_S + 4)
            assert world.backlog() == 0
            world.start("one", "prefork", "-c", "2", "-E")
            world.launch("beat", "beat")
            parts = [signature("work", [name], app=world.app) for name in "ab"]
            chord(parts, signature("join", app=world.app), app=world.app).delay()
            world.until_done("a+b", "tick", "delayed")
            assert [one.time_s >= sent_s + EARLY_S + 4 for one in world.records("start") if one.name == "delayed"] == [
                True
            ]
            until(lambda: any((one["type"], one.get("uuid")) == ("task-succeeded", delayed.id) for one in events))
        finally:
            receiver.should_stop = True
            thread.join()


def test_the_rpc_backend_is_refused_at_the_call(tmp_path, url):
    with World(tmp_path, url, result_backend="rpc://") as world, pytest.raises(Refused, match="rpc://"):
        world.send("work", "never")


def test_purge_removes_waiting_and_delayed_tasks_of_all_priorities(tmp_path, url):
    with World(tmp_path, url) as world:
        for options in {}, {"priority": 9}, {"countdown": 600}:
            world.send("work", "purged", **options)
        assert world.backlog() == 2
        assert [world.app.control.purge(), world.app.control.purge()] == [3, 0]
        with pytest.raises(Refused, match="366 days"):
            world.send("work", "late", countdown=367 * 86_400)


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "gevent", "threads"])
def test_a_stopping_worker_finishes_a_task_that_outlasts_its_lease(tmp_path, url, client, namespace, pool):
    with World(tmp_path, url, {"lease_timeout": 4, "max_deliveries": 1}) as world:
        world.send("work", "long", 9)
        world.send("work", "prefetched")
        world.start("old", pool, "-c", "1")
        until(lambda: world.counts("start"))
        world.workers["old"].terminate()
        world.start("new", "solo")
        assert world.workers["old"].wait(PATIENCE_S) == 0
        until(lambda: world.backlog() == 0, 30)
        assert world.counts("start") == world.counts("done") == {"long": 1, "prefetched": 1}
        assert dead_letters(client, namespace) == []
