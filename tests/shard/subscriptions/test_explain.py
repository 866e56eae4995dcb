"""Which causes are named, in which order, for what the owners of shards report."""

import re

import pytest

from magnetar.shard.dispatch.dispatcher import Waiting, WaitReason
from magnetar.shard.subscriptions.explain import (
    CONSUMERS_NAMED_MAX,
    Blocker,
    Explanation,
    blocking,
    explain,
    limited,
    on_standby,
    sentence,
)

TOPIC = "public/default/orders"
IDLE = WaitReason.ALL_ACKNOWLEDGED.value


def explained(*obstacles: Blocker, begun_us: int = 0) -> list[Explanation]:
    return explain(TOPIC, "mailer", obstacles, begun_us)


def codes(*obstacles: Blocker, begun_us: int = 0) -> list[str]:
    return [cause.code for cause in explained(*obstacles, begun_us=begun_us)]


@pytest.mark.parametrize("reason", WaitReason)
def test_every_reason_has_a_sentence_without_gaps(reason: WaitReason) -> None:
    [cause] = explained(Blocker(reason.value, 3, "worker", 2, 10**15, 10**15, "the detail"))
    assert cause.code == ("nothing-published" if reason is WaitReason.NOTHING_PUBLISHED else reason.value)
    assert cause.text.strip()
    assert not re.search(r"[{}]|  ", cause.text + cause.remedy)
    assert cause.remedy.count("`") % 2 == 0


def test_one_cause_stands_for_all_shards_and_consumers() -> None:
    no_credit = WaitReason.NO_CREDIT.value
    [cause] = explained(Blocker(no_credit, 1, "a", 1000), Blocker(no_credit, 2, "b", 234))
    assert (cause.messages, cause.shard_id, cause.consumer) == (1234, 0, "")
    assert cause.text == "consumers `a`, `b` received 1,234 messages and did not request more yet"
    assert "`magnetar subscriptions peek orders mailer --state pending`" in cause.remedy
    [cause] = explained(Blocker(no_credit, 2, "b", 1))
    assert (cause.messages, cause.shard_id, cause.consumer) == (1, 2, "b")
    assert cause.text == "consumer `b` received 1 message and did not request more yet"


def test_what_nobody_can_deliver_is_named_first() -> None:
    delayed = Blocker(WaitReason.DELAYED.value, 1, "", 5, 2 * 10**15)
    sooner = Blocker(WaitReason.DELAYED.value, 2, "", 5, 10**15)
    assert codes(delayed, Blocker("from-the-future", 1, detail="x"), Blocker("no-owner", 2)) == [
        "no-owner",
        "delayed",
        "from-the-future",
    ]
    [cause] = explained(delayed, sooner)
    assert (cause.messages, cause.until_us) == (10, 10**15)


def test_an_idle_subscription_is_told_apart_from_one_that_began_after_the_last_message() -> None:
    idle = [Blocker(IDLE, shard, messages=10, last_us=shard * 100) for shard in (1, 2)]
    assert codes(*idle) == ["all-acknowledged"]
    [cause] = explained(*idle, begun_us=201)
    assert cause.code == "nothing-published"
    assert "--to earliest` delivers what was published before: 20 messages" in cause.remedy
    [cause] = explained(Blocker(IDLE, 1))
    assert (cause.code, cause.remedy) == ("nothing-published", "")
    assert codes(*idle, Blocker(WaitReason.STANDBY.value, 0, "c")) == ["standby", "all-acknowledged"]
    assert codes(idle[0], Blocker("no-consumer", 2, messages=1)) == ["no-consumer"], "one shard is not idle"


def test_a_stream_consumer_stands_by_if_no_shard_is_left_for_it() -> None:
    shards = [("a", True), ("b", False), ("a", False), ("b", True), ("c", False), ("c", False)]
    assert [one.consumer for one in on_standby(shards)] == ["c"]


def test_a_busy_consumer_holds_back_nothing_that_another_one_can_get() -> None:
    busy, delayed = Waiting(WaitReason.NO_CREDIT, 1), Waiting(WaitReason.DELAYED, None, 3)
    assert blocking([busy, delayed], {1, 2}, keeps_order=False) == [delayed]
    assert blocking([busy, delayed], {1, 2}, keeps_order=True) == [busy, delayed]
    assert blocking([busy, delayed], {1}, keeps_order=False) == [busy, delayed]


def test_thousands_of_consumers_make_a_short_answer() -> None:
    kept = limited(Blocker("no-credit", 1, f"c{number}", number) for number in range(10_000))
    assert [one.consumer for one in kept[:2]] == ["c9999", "c9998"]
    assert len(kept) == CONSUMERS_NAMED_MAX + 1
    assert sum(one.messages for one in kept) == sum(range(10_000))
    [cause] = explained(*kept)
    assert "`c9995` and others received" in cause.text


def test_a_consumer_without_a_name_is_described() -> None:
    assert sentence(Blocker("slow-connection", 1)) == "an unnamed consumer did not read what the broker sent"
