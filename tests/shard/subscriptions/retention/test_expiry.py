"""When a subscription without a consumer is deleted."""

from dataclasses import replace

from magnetar.catalog.layout import new_topic
from magnetar.metadata.model.records import SubscriptionRecord, SubscriptionType
from magnetar.shard.subscriptions.retention.expiry import evaluated, first_open
from magnetar.shard.subscriptions.retention.expiry_task import CHECK_INTERVAL_S

DAY = 24 * 3600 * 1_000_000
LOOK = int(CHECK_INTERVAL_S * 1e6)
NOW = 1000 * DAY
RECORD = SubscriptionRecord("t/n/x", "s", 1, SubscriptionType.QUEUE)


def used(days_ago: float) -> SubscriptionRecord:
    return replace(RECORD, used_us=int(NOW - days_ago * DAY))


def test_time_counts_from_the_first_note_and_a_note_may_be_a_day_old() -> None:
    assert evaluated(RECORD, 30 * DAY, NOW, is_used=False) == used(0)
    for days_ago, after in ((0.5, used(0.5)), (30.9, used(30.9)), (31, None), (400, None)):
        assert evaluated(used(days_ago), 30 * DAY, NOW, is_used=False) == after


def test_a_used_subscription_is_noted_once_a_day_and_never_deleted() -> None:
    for days_ago, after in ((0.5, used(0.5)), (1, used(0)), (400, used(0))):
        assert evaluated(used(days_ago), 30 * DAY, NOW, is_used=True) == after


def test_none_is_deleted_earlier_than_the_policy_says_if_its_consumer_leaves_just_before_a_look() -> None:
    for looks in range(1, 50):
        record = used(0)
        for look in range(1, looks):
            noted = evaluated(record, 2 * DAY, NOW + look * LOOK - 1, is_used=True)
            assert noted is not None
            record = noted
        left_us = NOW + looks * LOOK - 2
        assert evaluated(record, 2 * DAY, left_us + 2 * DAY - 1, is_used=False) == record


def test_use_while_none_expire_leaves_no_old_note() -> None:
    assert evaluated(used(400), 0, NOW, is_used=True) == RECORD
    assert evaluated(used(400), 0, NOW, is_used=False) == used(400)


def test_the_owner_of_the_first_open_shard_decides() -> None:
    assert first_open(new_topic("t/n/x", [7, 8, 9], NOW)[0]) == 7


def test_idle_time_counts_from_the_end_of_a_pause() -> None:
    paused = replace(RECORD, controls=RECORD.controls.paused("ann", NOW - 400 * DAY, 401 * DAY))
    assert evaluated(replace(paused, used_us=NOW - 400 * DAY), 30 * DAY, NOW, is_used=False) == paused
    assert evaluated(paused, 30 * DAY, NOW + DAY, is_used=False) == replace(paused, used_us=NOW + DAY)
