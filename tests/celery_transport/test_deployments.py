"""Senders and workers of the last release, beside those of this version."""

import sys

import pytest
from celery_transport.world import PATIENCE_S, World

from testing.released_version import released_environment

SEND = """
from celery_transport.app import work
work.apply_async(["old sender"], priority=9)
work.apply_async(["old route"], exchange="media", routing_key="news.sport")
"""


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"priority_steps": [0, 5]}], ids=["default", "own steps"])
def test_each_task_runs_once_during_an_upgrade(tmp_path, url, options):
    released = released_environment(tmp_path / "released")["PYTHONPATH"]

    def as_released(start, *arguments):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", released)
            return start(*arguments)

    with World(tmp_path, url, options, has_routes=True) as world:
        as_released(world.start, "old")
        world.send("work", "to the old worker", priority=9)
        world.send("work", "routed", priority=9, exchange="media", routing_key="news.sport")
        world.until_done("to the old worker", "routed")
        world.start("new")
        world.send("work", "to either worker", priority=9)
        world.until_done("to either worker")
        world.stop("old")
        assert as_released(world.spawn, "sender", sys.executable, "-c", SEND).wait(PATIENCE_S) == 0
        world.until_done("old sender", "old route")
        assert set(world.counts("start").values()) == {1}
        assert "Traceback" not in world.log("old") + world.log("new")
        assert ("priorities have no effect" in world.log("sender")) == (not options)  # Only the release says so.
