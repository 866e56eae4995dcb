"""The cluster gains bookies, and two topics get a policy with more replicas.

Both happen once, early in the run, because `levelling.py` compares only the last two thirds. The rebalance that follows
has to move data to the new bookies and add the missing copies, while other faults interrupt it.
"""

import asyncio
import time

from soak.trial import Trial

ADDED_BOOKIES = ("bookie4", "bookie5")
RAISED_TOPICS = ("steady", "filled0")
"""The first has open segments and is resharded, and the second keeps its closed segments until the end."""
RAISED_REPLICAS = "4/4/3"
COPIES_S = 180


async def add_bookies(trial: Trial) -> None:
    for name in ADDED_BOOKIES:
        trial.cluster.add_bookie(name)
    await asyncio.to_thread(trial.cluster.restart, *ADDED_BOOKIES)


async def raise_policy(trial: Trial) -> None:
    existing = {name.rpartition("/")[2] for name in await trial.admin.topics.list()}
    for topic in existing.intersection(RAISED_TOPICS):  # A run without FILL_GB has no filled topics.
        shortfall = (await trial.admin.topics.policy(topic, replicas=RAISED_REPLICAS)).below_policy
        trial.say(f"{topic} has {shortfall.ledgers} ledgers below its new policy")
        assert shortfall.ledgers > 0, f"no ledger of {topic} needs another copy"


async def verify(trial: Trial) -> None:
    """Waits until no ledger is below its policy, and checks that the added bookies store data."""
    deadline = time.monotonic() + COPIES_S
    while (shortfall := (await trial.admin.cluster.health(fresh=True)).below_policy).ledgers:
        assert time.monotonic() < deadline, shortfall
        await asyncio.sleep(2)
    bookies = await trial.admin.bookies.list()
    trial.say(f"stored: {', '.join(f'{one.id} {one.bytes / 1e9:.2f} GB' for one in bookies)}")
    empty = [one.id for one in bookies if one.id in ADDED_BOOKIES and not one.ledgers]
    assert not empty, f"the added bookies have no ledgers: {empty}"
