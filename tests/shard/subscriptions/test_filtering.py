"""The broker's filters agree with a plain comparison of each message's properties."""

import random

from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.subscriptions.filtering import REMEMBERED_BYTES_MAX, ShardFilters
from magnetar.wire.batch import Columns, encode_batch
from magnetar.wire.filters import filter_of

# Some of these contain the encoding of others, or are special in regular expressions.
TEXTS = ["", "a", "b", "ab", "ü", ".*", "a\x01\x00\x00\x00b", "\n"]


def batch_of(properties, first=100):
    columns = Columns([b""] * len(properties), None, properties)
    data = encode_batch(columns, producer_id=bytes(16), epoch=0, previous=-1, last=len(properties) - 1)
    return LoadedBatch(first, len(properties), data)


def test_generated_properties_are_rejected_exactly_if_they_do_not_match():
    rng = random.Random(1)
    for _ in range(300):
        names, filters, wheres = TEXTS[1:4], ShardFilters(), {}
        for subscription in "xy":
            wheres[subscription] = {name: rng.sample(TEXTS, 3) for name in rng.sample(names, rng.choice([1, 2]))}
            filters.set(subscription, filter_of(wheres[subscription]))
        properties = [{name: rng.choice(TEXTS) for name in rng.sample(names, rng.randrange(4))} for _ in range(20)]
        for subscription, where in wheres.items():
            rejected = [at for ends in filters.rejected(subscription, batch_of(properties)) for at in range(*ends)]
            assert rejected == [
                100 + index
                for index, found in enumerate(properties)
                if any(found.get(name) not in values for name, values in where.items())
            ]


def test_a_batch_that_cannot_be_decoded_passes():
    filters, batch = ShardFilters(), batch_of([{"type": "created"}])
    filters.set("mail", filter_of({"type": "paid"}))
    assert filters.rejected("mail", batch) == [(100, 101)]
    assert filters.rejected("mail", LoadedBatch(100, 1, batch.data[:88] + bytes([255]) * (len(batch.data) - 88))) == []


def test_the_results_for_other_subscriptions_are_bounded():
    filters = ShardFilters()
    for name in "xy":
        filters.set(name, filter_of({"type": name}))
    for first in range(2_000):
        filters.rejected("x", batch_of([None], first))
    assert 0 < len(filters._remembered) < REMEMBERED_BYTES_MAX // 400
