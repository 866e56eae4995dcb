"""The exchange of subscription records, with generated changes, failovers, and lost and late requests."""

import itertools
import random
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

import pytest

from magnetar.broker.geo import subscription_plan as plan
from magnetar.catalog.layout import new_topic
from magnetar.catalog.replicated_subscriptions import (
    Listing,
    RecordChanges,
    Selection,
    is_selected,
    new_record,
    with_shadow,
)
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.metadata.model.records import Exchange, GeoSubscription, ShardState, SubscriptionRecord, SubscriptionType
from magnetar.wire.names import LINK

TOPIC, _ = new_topic("shop/eu/orders", [1], 0, by_use=False)
NAMES = ("a", "b")


class Request(NamedTuple):
    term: int
    revision: int
    sent: plan.Definitions


class Cluster:
    def __init__(self, ids: itertools.count[int]) -> None:
        self.ids, self.revision, self.term = ids, 1, 1
        self.records: dict[str, SubscriptionRecord] = {}
        self.store([{LINK: new_record(TOPIC.topic, LINK, SubscriptionType.STREAM)}])

    @property
    def listing(self) -> Listing:
        return Listing(dict(self.records), {}, self.revision)

    def store(self, changes: Iterable[RecordChanges]) -> None:
        for name, record in [item for change in changes for item in change.items()]:
            self.revision += 1
            if record is None:
                self.records.pop(name, None)
            else:
                self.records[name] = replace(record, subscription_id=record.subscription_id or next(self.ids))

    def receive(self, request: Request) -> dict[str, plan.Definition] | None:
        link = self.records[LINK]
        if request.term != self.term or plan.is_outdated(
            link.exchange, request.term, request.revision, request.revision
        ):
            return None
        self.store([{LINK: replace(link, exchange=Exchange(request.term, request.revision))}])
        self.store(plan.standby_changes(self.listing, TOPIC, request.sent))
        return {one.name: one for one in plan.definitions(self.listing).subscriptions}


class World:
    def __init__(self, seed: int) -> None:
        self.rng, ids = random.Random(seed), itertools.count(1)
        self.primary, self.standby = Cluster(ids), Cluster(ids)
        self.patterns = "*"
        self.late: list[tuple[Cluster, Request]] = []
        self.copies: dict[tuple[int, int], int] = {}

    def decide(self) -> plan.Primary:
        selection = Selection(TOPIC, self.patterns, GeoMode.ONE_WAY)
        return plan.Primary(self.primary.listing, selection, self.primary.term, self.primary.ids.__next__)

    def create(self) -> None:
        if (name := self.rng.choice(NAMES)) not in self.primary.records:
            self.primary.store([{name: new_record(TOPIC.topic, name, SubscriptionType.QUEUE)}])
            self.primary.store(self.decide().own_changes(()))

    def delete(self) -> None:
        if (one := self.primary.listing.replicated.get(self.rng.choice(NAMES))) is not None:
            orphan = replace(one.shadow, geo=replace(one.geo, state=plan.REMOVING, term=self.primary.term))
            self.primary.store([{one.record.name: None, orphan.name: orphan}])

    def select(self) -> None:
        self.patterns = self.rng.choice(["*", "a", ""])

    def fail_over(self) -> None:
        self.primary, self.standby = self.standby, self.primary
        self.primary.term = self.standby.term = self.primary.term + 1

    def exchange(self, loss: float = 0.4) -> None:
        self.primary.store(self.decide().own_changes(()))
        decide = self.decide()
        request = Request(self.primary.term, self.primary.revision, plan.definitions(decide.listing))
        self.late.append((self.standby, request))
        if self.rng.random() < loss:
            return
        theirs, conflicts = self.standby.receive(request), plan.conflicts(self.standby.listing, TOPIC, request.sent)
        if theirs is not None and self.rng.random() >= loss:
            before = {name for name, one in self.primary.records.items() if name in NAMES}
            self.primary.store(decide.exchanged(theirs, conflicts))
            assert before <= self.primary.records.keys()

    def deliver_late(self) -> None:
        if self.late and (late := self.rng.choice(self.late))[0] is self.standby:
            self.standby.receive(late[1])

    def check(self) -> None:
        """Checks that a copy is never created again under an id for which the primary may have sent reports."""
        theirs = self.standby.listing.replicated
        for name, one in self.primary.listing.replicated.items():
            if (
                one.geo.state is plan.COPIED
                and name in theirs
                and theirs[name].geo.replication_id == one.geo.replication_id
            ):
                key, copy = (one.geo.replication_id, one.shadow.subscription_id), theirs[name].shadow.subscription_id
                assert self.copies.setdefault(key, copy) == copy


def ids_of(cluster: Cluster) -> dict[str, int]:
    return {
        name: one.geo.replication_id for name, one in cluster.listing.replicated.items() if one.geo.state is plan.COPIED
    }


def test_both_clusters_come_to_the_same_subscriptions_and_no_late_request_changes_that() -> None:
    for seed in range(100):
        world = World(seed)
        steps = [world.create, world.create, world.delete, world.select, world.fail_over, world.deliver_late]
        for _ in range(20):
            world.rng.choice([*steps, world.exchange, world.exchange, world.exchange])()
            world.check()
        for _ in range(4):
            world.exchange(loss=0)
        assert not world.decide().needs_exchange, seed
        agreed = ids_of(world.primary)
        for _ in range(10):
            world.deliver_late()
        assert ids_of(world.standby) == agreed, seed
        assert world.standby.listing.replicated.keys() == agreed.keys(), seed


@pytest.mark.parametrize(
    ("patterns", "mode", "selected"),
    [
        (None, GeoMode.ONE_WAY, ["audit", "audit-1", "billing"]),
        (None, GeoMode.ACTIVE_ACTIVE, []),
        ("", GeoMode.ONE_WAY, []),
        ("!audit", GeoMode.ONE_WAY, ["audit-1", "billing"]),
        ("a*,!audit-*", GeoMode.ONE_WAY, ["audit"]),
        ("bill, audit-*", GeoMode.ONE_WAY, ["audit-1"]),
        ("billing,*", GeoMode.ACTIVE_ACTIVE, ["audit", "audit-1", "billing"]),
    ],
)
def test_the_policy_selects_names_and_prefixes(patterns: str | None, mode: GeoMode, selected: list[str]) -> None:
    assert [name for name in ("audit", "audit-1", "billing") if is_selected(name, patterns, mode)] == selected


def test_a_topic_has_deleted_messages_if_a_shard_begins_late_or_a_parent_is_gone() -> None:
    [parent] = TOPIC.shards
    child = replace(parent, shard_id=2, parents=(1,))
    split = replace(TOPIC, shards=(replace(parent, state=ShardState.SEALED), child))
    assert not plan.has_deleted_messages(split, {1: (0, 5), 2: (5, 9)})
    assert plan.has_deleted_messages(split, {1: (0, 5), 2: (6, 9)})
    assert plan.has_deleted_messages(split, {1: (1, 5), 2: (5, 9)})
    assert plan.has_deleted_messages(replace(TOPIC, shards=(child,)), {2: (5, 9)})


def test_a_standby_that_reports_a_subscription_as_protected_also_stores_that() -> None:
    """It passed its marks as the primary, just before a failover. Otherwise it would refuse every later switch."""
    standby = Cluster(itertools.count(1))
    passed = GeoSubscription(7, plan.COPIED, is_copy=True, marks=())
    standby.store([with_shadow(new_record(TOPIC.topic, "a", SubscriptionType.QUEUE), passed)])
    unprotected = plan.Definition("a", 7, SubscriptionType.QUEUE, is_new=False, is_protected=False)
    response = standby.receive(Request(1, 1, plan.Definitions([unprotected], ())))
    assert response is not None
    assert response["a"].is_protected
    assert plan.protection(standby.listing, Selection(TOPIC, "*", GeoMode.ONE_WAY), is_primary=False) == {"a": ""}
