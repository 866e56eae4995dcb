"""Shards that a user splits and merges: each request is carried out once."""

import pytest

from magnetar.client import Client, CutPart, InvalidArgument
from magnetar.wire.slots import slot_of
from testing.scripted_broker import ScriptedCluster, error

HALVES = [(0, 32767), (32768, 65535)]


async def test_a_split_returns_its_shards(cluster: ScriptedCluster, client: Client) -> None:
    topic = cluster.create("clicks")
    (parent,) = topic.shards
    done = await client.admin.topics.split("clicks", parent)
    assert (done.topic, done.paused_s) == (topic.name, 0.021)
    assert done.parents == (CutPart(parent, (0, 65535), 1.0),)
    assert [(child.slots, child.share) for child in done.children] == [(half, 0.5) for half in HALVES]
    merged = await client.admin.topics.merge("clicks", [child.shard for child in done.children])
    assert [child.slots for child in merged.children] == [(0, 65535)]


async def test_a_split_whose_answer_is_lost_is_not_made_twice(cluster: ScriptedCluster, client: Client) -> None:
    topic = cluster.create("clicks")
    losses = iter([error("UNAVAILABLE")] * 2)
    cluster.on_cut = lambda: next(losses, None)
    done = await client.admin.topics.split("clicks")
    named, *sent = cluster.cuts
    assert (named.dry_run, named.shard_id, named.parts) == (True, 0, 2)
    assert [request.shard_id for request in sent] == [done.parents[0].shard] * 3
    assert len({request.mark for request in sent}) == 1
    assert len(topic.shards) == 3


async def test_slots_and_keys_name_their_shard(cluster: ScriptedCluster, client: Client) -> None:
    left, right = cluster.create("clicks", shards=2).shards.values()
    await client.admin.topics.split("clicks", at=[40_000, 50_000], dry_run=True)
    await client.admin.topics.split("clicks", key="k", dry_run=True)
    await client.admin.topics.split("clicks", key=b"k", dry_run=True)
    at, for_key, for_bytes = cluster.cuts
    assert for_bytes == for_key
    assert (at.shard_id, list(at.at_slots), at.parts) == (right.shard_id, [40_000, 50_000], 0)
    assert (for_key.shard_id, for_key.key) == ((left if slot_of(b"k") < 32768 else right).shard_id, "k")


@pytest.mark.parametrize(
    "arguments",
    [{"at": [1], "key": "k"}, {"parts": 3, "at": [1]}, {"at": [-1]}, {"parts": 0}, {"shard": 0}, {"key": b"\xff"},
     {"at": 5}, {"key": 5}],
)  # fmt: skip
async def test_what_cannot_be_meant_is_refused_before_it_is_sent(
    cluster: ScriptedCluster, client: Client, arguments: dict[str, object]
) -> None:
    with pytest.raises(InvalidArgument):
        await client.admin.topics.split("clicks", **arguments)
    assert not cluster.cuts


@pytest.mark.parametrize("shards", [73, []])
async def test_a_merge_without_a_list_of_shards_is_refused(client: Client, shards: object) -> None:
    with pytest.raises(InvalidArgument, match=r"^shards "):
        await client.admin.topics.merge("clicks", shards)
