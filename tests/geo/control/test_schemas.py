"""Schema ids mean the same in both clusters, and subjects change only at the primary."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.broker.geo.control.schema_ids import chosen_residue
from magnetar.client import NotPrimary, Schema
from magnetar.metadata.model.schema_records import SchemaRecord, SchemaReference, SchemaType
from magnetar.metadata.store import DeletePrefix
from magnetar.node.rpc import RpcError, unavailable
from magnetar.schema_registry.identity import Match
from magnetar.schema_registry.store import SchemaStore
from magnetar.schema_registry.subjects import to_key
from testing.broker_world import eventually
from testing.geo_admin import add_peer, add_peers, call, enable, lose_first_responses, paired, refused, until
from testing.geo_links import copied, messages, publish
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions

SUBJECT = f"{TOPIC}-value"


def avro(*names: str) -> Schema:
    fields = [{"name": name, "type": "int", "default": 0} for name in names]
    return Schema.avro(json.dumps({"type": "record", "name": "Order", "fields": fields}))


async def register(site: Site, *names: str, subject: str = SUBJECT) -> int:
    return (await (await site.client()).admin.schemas.register(subject, avro(*names))).id


def store_of(site: Site) -> SchemaStore:
    return SchemaStore(site.store, site.keyspace)


async def ids(site: Site, subject: str = SUBJECT) -> list[int]:
    return [one.schema_id for one in (await store_of(site).versions(subject)).values() if not one.deleted]


async def has_ids(site: Site, wanted: list[int], subject: str = SUBJECT) -> None:
    async def holds() -> bool:
        return await ids(site, subject) == wanted

    await until(holds)


@given(st.text(), st.text(), st.none() | st.integers(0, 15), st.booleans(), st.sets(st.integers(0, 15), max_size=12))
def test_two_clusters_choose_residues_that_no_connected_cluster_has(one, suffix, own, is_at_once, others) -> None:
    other = f"{suffix}x{one}"
    first = chosen_residue(one, None if is_at_once else own, other, None, others)
    second = chosen_residue(other, None, one, None if is_at_once else first, others)
    assert len({first, second} - others) == 2


@pytest.mark.slow
async def test_a_second_peer_must_not_use_the_residue_of_the_first(regions: Regions, tmp_path: Path) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    taken = await store_of(west).residue()
    await until(lambda: east.broker.geo.control.definitions.markers.other_residues(""))
    (tmp_path / "new").mkdir()
    async with two_regions(tmp_path / "new") as others:
        north = others.west
        north.name, north.peer, east.peer = "north", east, north
        await add_peers(Regions(east, north))
        change = await store_of(north).begin()
        store_of(north).set_residue(change, taken, 1)
        assert await store_of(north).commit(change)
        assert "at north again" in await refused(east, "EnableGeo", namespace="shop/us", peer="north")
        await add_peer(north)
        await call(east, "EnableGeo", namespace="shop/us", peer="north")
        assert len({await store_of(site).residue() for site in (east, west, north)}) == 3
        assert "only one peer" in await refused(east, "EnableGeo", peer="north")


async def test_subjects_and_their_settings_follow_the_primary(regions: Regions) -> None:
    east, west = regions.east, regions.west
    first = await register(east, "a")
    await enable(regions)
    lose_first_responses(east)
    second = await register(east, "a", "b")
    await has_ids(west, [first, second])
    assert await register(west, "a") == first
    there, here = (await west.client()).admin.schemas, (await east.client()).admin.schemas
    for change in (register(west, "a", "c"), there.delete(SUBJECT), there.compatibility(SUBJECT, "none")):
        with pytest.raises(NotPrimary, match="make the change at east"):
            await change
    await here.compatibility(SUBJECT, "full")
    await here.delete(SUBJECT, 1)
    await has_ids(west, [second])
    assert await there.compatibility(SUBJECT) == "full"

    await east.store.txn([], [DeletePrefix(east.keyspace.subject_versions_prefix(to_key(SUBJECT)))])
    third = await register(east, "z")
    await has_ids(west, [third])
    assert not west.record().conflict
    assert await store_of(west).find(first) == await store_of(east).find(first)


async def test_a_message_waits_until_the_peer_has_its_schema(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    await publish(east, [0])
    await copied(west, 1)

    async def without_schemas(method, _request, make):
        if method == "CopySchemas":
            raise unavailable("the request was lost")
        return await make()

    east.link.intercept = without_schemas
    schema_id = await register(east, "a", subject="other/namespace/record-value")
    await publish(east, [1])
    await eventually(lambda: east.link.calls["CopySchemas"] >= 3)
    assert len(await messages(west)) == 1
    east.link.intercept = lambda _method, _request, make: make()
    await copied(west, 2)
    assert await store_of(west).find(schema_id) == await store_of(east).find(schema_id)
    assert await ids(west, "other/namespace/record-value") == []


async def test_imported_schemas_are_copied_after_the_schemas_that_they_reference(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    store, definitions = store_of(east), east.broker.geo.control.definitions
    await register(east, "a")
    await definitions.before_send(NAMESPACE)
    change = await store.begin()
    user = SchemaRecord(SchemaType.AVRO, '["null", "Order"]', (SchemaReference("Order", "order", 1, 900),))
    await store.add_schema(change, 900, SchemaRecord(SchemaType.AVRO, avro("z").text), [])
    await store.add_schema(change, 800, user, [])
    await store.add_schema(change, 700, SchemaRecord(SchemaType.AVRO, "accepted by an older broker"), [])
    assert await store.commit(change)
    await definitions.before_send(NAMESPACE)
    for schema_id in (700, 800, 900):
        assert await store_of(west).find(schema_id) == await store.find(schema_id)
    checked = await definitions.schemas._checker.checked(user)
    assert await store_of(west).id_of(checked.digests(Match.EXACT)) == 800


async def test_conflicting_ids_are_listed_and_refused_unless_schemas_are_left_out(regions: Regions) -> None:
    east, west = regions.east, regions.west
    assert await register(east, "a") == await register(west, "b") == 1
    assert "schema_ids=`1`" in await refused(east, "AddPeer", name="west", context=str(west.context))
    await add_peers(regions, without_schemas=True)
    await call(east, "EnableGeo", peer="west")
    await publish(east, [0])
    await copied(west, 1)
    await register(west, "b", "c")
    assert (await ids(east), await ids(west)) == ([1], [1, 2])


async def test_without_schemas_must_be_given_at_both_clusters(regions: Regions) -> None:
    await add_peer(regions.east, without_schemas=True)
    await add_peer(regions.west)
    assert "at both clusters or at neither" in await refused(regions.east, "EnableGeo", peer="west")


async def test_versions_of_a_former_primary_are_kept_when_it_returns(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    first = await register(east, "a")
    await has_ids(west, [first])
    regions.cut()
    await call(west, "FailOver")
    second, other = await register(east, "a", "b"), await register(west, "x", subject=f"{TOPIC}-key")
    assert second != other
    regions.cut(False)
    await has_ids(west, [first, second])
    await has_ids(east, [other], f"{TOPIC}-key")
    await eventually(lambda: east.record().subjects_term == west.record().term)


async def test_a_subject_that_two_primaries_changed_stops_the_link_until_one_change_is_deleted(
    regions: Regions,
) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    await publish(east, [0])
    await paired(regions)
    await copied(west, 1)
    regions.cut()
    await call(west, "FailOver")
    lost, kept = await register(east, "a"), await register(west, "b")
    regions.cut(False)
    await eventually(lambda: bool(east.record().conflict and west.record().conflict))
    assert f"{SUBJECT} version 1" in west.record().conflict
    await publish(west, [1])
    with pytest.raises(RpcError, match="magnetar schemas delete"):
        await west.broker.geo.control.before_send(NAMESPACE)
    assert (len(await messages(east)), await ids(east), await ids(west)) == (1, [lost], [kept])

    await (await east.client()).admin.schemas.delete(SUBJECT)
    await copied(east, 2)
    await has_ids(east, [kept])
    assert await register(west, "a") == lost


async def test_enabling_is_refused_if_a_subject_differs(regions: Regions) -> None:
    await add_peers(regions)
    await register(regions.east, "a")
    await register(regions.west, "b")
    assert f"{SUBJECT} version 1" in await refused(regions.east, "EnableGeo", peer="west")
