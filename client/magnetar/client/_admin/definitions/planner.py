"""Compares definitions with a cluster, and has the brokers check each change in a dry run. It changes nothing."""

import json
import math
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from typing import Any

from magnetar.client._admin.access import KafkaAcl
from magnetar.client._admin.definitions.calls import (
    AdminApi,
    Progress,
    about,
    call,
    is_acl_under,
    is_schedule,
    is_under,
    open_shards,
)
from magnetar.client._admin.definitions.document import (
    CLUSTER,
    ClusterDefinitions,
    GrantTarget,
    TopicDefinition,
    entry_name,
    ordered,
)
from magnetar.client._admin.definitions.drops import (
    PARTITIONS_RETENTION,
    dropping_keys,
    is_at_risk,
)
from magnetar.client._admin.definitions.keys import POLICY_KEYS, written_value
from magnetar.client._admin.definitions.limits import (
    LIMIT_KEYS,
    NO_LIMITS,
    changed_limits,
    limit_keywords,
    written_limits,
)
from magnetar.client._admin.definitions.steps import (
    DefinitionChange,
    DefinitionPlan,
    Effective,
    Setting,
    Stage,
    Step,
    effective,
    own_values,
    policy_calls,
)
from magnetar.client._admin.results import KAFKA_GROUP, SubscriptionSummary, TopicDescription
from magnetar.client.errors import (
    AlreadyExists,
    InvalidArgument,
    NotAuthorized,
    OperationRefused,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.runtime.policies import Values
from magnetar.wire.filters import Filter, covers, filter_of
from magnetar.wire.names import REDRIVE

DEAD_LETTER_POLICY = {"ttl": timedelta(0), "quota_bytes": 0, "expire_subscriptions": timedelta(0)}
"""The values that brokers give a dead letter topic, so that it inherits nothing that drops its messages."""

_KINDS = "cluster", "namespace", "topic", "subscription", "grant", "kafka-acl"
_POLICY_CALLS = {
    "cluster": ("cluster.policy", Stage.CLUSTER_POLICY, Stage.CLUSTER_POLICY),
    "namespace": ("namespaces.policy", Stage.NAMESPACE_POLICIES, Stage.NAMESPACE_COPIES),
    "topic": ("topics.policy", Stage.TOPIC_POLICIES, Stage.TOPIC_COPIES),
}
"""The method that changes the policy of each scope, and the stages of its two calls."""


class Planner:
    """Makes one plan.

    Attributes:
        _changing: The effective settings that will change, by namespace. "" is the cluster.
        _drops: The topics that can lose messages, by the name and key of the responsible change.
        _checked: The policies of new topics that a dry run has accepted, with their namespaces.
        _planned_shards: The number of shards of each topic that the plan creates or extends.
    """

    def __init__(self, admin: AdminApi, wanted: ClusterDefinitions, progress: Progress) -> None:
        self._admin = admin
        self._wanted = wanted
        self._progress = progress
        self._changes: list[DefinitionChange] = []
        self._notices: list[str] = []
        self._steps: list[Step] = []
        self._changing: dict[str, Effective] = {"": {}}
        self._drops = defaultdict[tuple[str, str], set[str]](set)
        self._existing: set[str] = set()
        self._checked: set[str] = set()
        self._planned_shards: dict[str, int] = {}

    async def plan(self, prune_under: str | None) -> DefinitionPlan:
        wanted, progress = self._wanted, self._progress
        if wanted._cluster is not None:
            self._changing[""] = _differing(*await self._policy(CLUSTER, "", wanted._cluster, {}))
        if _can_drop(self._changing[""]):
            self._existing.update(await self._admin.topics.list())
        namespaces = {*wanted._namespaces, *map(_namespace_of, (*wanted._topics, *self._existing))}
        progress.total = len(namespaces) + len(wanted._topics)
        await progress.map(self._namespace, sorted(namespaces))
        affected = [one for one in self._existing - wanted._topics.keys() if _can_drop(self._inherited_by(one))]
        progress.total += len(affected)
        await progress.map(self._unlisted_topic, affected)
        await progress.map(self._topic, wanted._topics)
        if wanted._grants or prune_under is not None:
            await self._grants(prune_under)
        if wanted._kafka_acls or prune_under is not None:
            await self._kafka_acls(prune_under)
        changes = [
            replace(one, drops_from=tuple(sorted(self._drops.get((one.name, one.key), ())))) for one in self._changes
        ]
        changes.sort(key=lambda one: (_KINDS.index(one.kind), one.name))
        return DefinitionPlan(tuple(changes), tuple(sorted(self._notices)), tuple(self._steps))

    # --- policies ---

    async def _policy(
        self, scope: str, name: str, wanted: Values | None, wider: Effective, *, has_partitions: bool = False
    ) -> tuple[Effective, Effective]:
        """Plans the change of a policy, and returns its effective settings before and after the whole plan.

        Args:
            wanted: The scope's own values, or None to keep them.
            wider: The settings that will change in wider scopes.
        """
        method, first_stage, second_stage = _POLICY_CALLS[scope]
        step = Step(first_stage, entry_name(f"{scope}s", name) if name else CLUSTER, method, (name,) if name else ())
        before = effective(await call(self._admin, step))
        wanted = own_values(before, scope) if wanted is None else wanted
        inherited = {key: setting for key, setting in wider.items() if key not in wanted}
        if has_partitions and "retention" in inherited and inherited["retention"].source == "default":
            inherited["retention"] = Setting(PARTITIONS_RETENTION, "default")
        calls = policy_calls(scope, before, wanted, inherited, has_partitions=has_partitions)
        if calls is None:
            return before, before | inherited
        step = replace(step, keywords={**calls.values, "unset": calls.unset})
        after = effective(await call(self._admin, step, dry_run=True)) | inherited
        # The dry run has the last word, because Kafka settings and compaction can override a value of the policy.
        old, new = own_values(before, scope), own_values(after, scope)
        keys = [key for key in POLICY_KEYS if old.get(key) != new.get(key)]
        for key in keys:
            values = written_value(key, old.get(key)), written_value(key, new.get(key))
            self._changes.append(DefinitionChange("update", scope, name, key, *values))
        if keys:
            self._steps.append(step)
        if keys and calls.unset_later:
            self._steps.append(replace(step, stage=second_stage, keywords={"unset": calls.unset_later}))
        return before, after

    async def _namespace(self, name: str) -> None:
        wanted, wider = self._wanted._namespaces.get(name), self._changing[""]
        is_affected = wanted is not None or bool(wider)
        self._changing[name] = _differing(*await self._policy("namespace", name, wanted, wider)) if is_affected else {}
        with about(entry_name("namespaces", name)):
            self._existing.update(await self._admin.topics.list(name))

    def _inherited_by(self, topic: str) -> Effective:
        return self._changing[_namespace_of(topic)]

    async def _topic_policy(self, found: TopicDescription, wanted: Values | None) -> Values:
        """Plans the policy of an existing topic, and returns its effective values after the whole plan."""
        topic = found.topic
        before, after = await self._policy(
            "topic", topic, wanted, self._inherited_by(topic), has_partitions=bool(found.partitions)
        )
        values = dict(_values(after))
        returns_to_default = "retention" in self._inherited_by(topic) and after["retention"].source == "default"
        if returns_to_default and not values["retention_bytes"]:
            # A topic that a Pulsar client created has partitions but not their default, and looks like any other.
            erases = values["erase_deleted"] == "on"
            values["retention"] = timedelta(0) if erases else self._inherited_by(topic)["retention"].value
        for key in dropping_keys(_values(before), values):
            if is_at_risk(found, key):
                sources = before[key].source, after[key].source
                name = topic if "topic" in sources else _namespace_of(topic) if "namespace" in sources else ""
                self._drops[name, key].add(topic)
        return values

    # --- topics and subscriptions ---

    async def _describe(self, topic: str) -> TopicDescription | None:
        with suppress(TopicNotFound), about(entry_name("topics", topic)):
            found: TopicDescription = await self._admin.topics.describe(topic, open_only=True)
            return found
        return None

    async def _unlisted_topic(self, topic: str) -> None:
        """Finds out whether a topic that is not in the file can lose messages by what it inherits."""
        if (found := await self._describe(topic)) is not None and not is_schedule(found):
            with suppress(TopicNotFound):
                await self._topic_policy(found, None)

    async def _topic(self, topic: str) -> None:
        wanted, entry = self._wanted._topics[topic], entry_name("topics", topic)
        layout = {"shards": wanted.shards, "partitions": wanted.partitions}
        create = Step(Stage.TOPICS, entry, "topics.create", (topic,), layout)
        found = await self._describe(topic) if topic in self._existing else None
        if found is None:
            await call(self._admin, create, dry_run=True)
            await self._new_topic(topic, wanted, create)
        else:
            await self._layout(found, wanted, create)
            is_for_dead_letters = REDRIVE in found.subscriptions
            own = await self._kept(topic, wanted) if is_for_dead_letters else wanted.policy
            await self._topic_policy(found, own)
            await self._check_subscriptions(found, wanted)
        await self._new_subscriptions(topic, wanted, found)

    async def _new_subscriptions(self, topic: str, wanted: TopicDefinition, found: TopicDescription | None) -> None:
        existing, default = () if found is None else found.subscriptions, {"start": "unfinished"}
        new = {name: {**default, **keys} for name, keys in wanted.subscriptions.items() if name not in existing}
        for number, name in enumerate(sorted(new, key=lambda name: _skipped_by(new[name]))):
            stage = Stage.SUBSCRIPTIONS if number else Stage.OLDEST_SUBSCRIPTIONS
            place = f"{entry_name('topics', topic)}.subscriptions.{name}"
            keywords = {key: value for key, value in new[name].items() if key not in LIMIT_KEYS}
            self._steps.append(Step(stage, place, "subscriptions.create", (topic, name), keywords))
            self._changes.append(DefinitionChange("create", "subscription", f"{topic}/{name}", after=new[name]))
            if limits := changed_limits(new[name], {}):
                await self._limit(topic, name, limits, found)

    async def _limit(self, topic: str, name: str, limits: Mapping[str, Any], found: TopicDescription | None) -> None:
        """Plans the call that changes a subscription's limits. The plan may create the subscription first."""
        place = f"{entry_name('topics', topic)}.subscriptions.{name}"
        step = Step(Stage.SUBSCRIPTION_LIMITS, place, "subscriptions.limit", (topic, name), limit_keywords(limits))
        with suppress(TopicNotFound, SubscriptionNotFound):  # The values are checked before that.
            await call(self._admin, step, dry_run=True)
        shards = self._planned_shards.get(topic) or (open_shards(found) if found else 1)
        if step.keywords.get("concurrency", shards) < shards:
            raise OperationRefused(
                f"{place}.concurrency: each of the topic's {shards} shards needs one place: allow at least {shards}"
            )
        self._steps.append(step)

    async def _kept(self, topic: str, wanted: TopicDefinition) -> Values:
        """Returns the wanted policy of a dead letter topic, which keeps the values that protect its messages."""
        with about(entry_name("topics", topic)):
            own = own_values(effective(await self._admin.topics.policy(topic)), "topic")
        return {key: value for key, value in DEAD_LETTER_POLICY.items() if key in own} | dict(wanted.policy)

    async def _new_topic(self, topic: str, wanted: TopicDefinition, create: Step) -> None:
        keys = {"partitions": wanted.partitions} if wanted.partitions else {"shards": wanted.shards or 1}
        keys |= {key: written_value(key, value) for key, value in wanted.policy.items()}
        self._changes.append(DefinitionChange("create", "topic", topic, after=keys))
        self._steps.append(create)
        self._planned_shards[topic] = wanted.partitions or wanted.shards or 1
        if wanted.policy:
            self._steps.append(Step(Stage.NEW_TOPIC_POLICIES, create.entry, "topics.policy", (topic,), wanted.policy))
            if (checked := json.dumps([_namespace_of(topic), keys])) not in self._checked:
                self._checked.add(checked)
                await self._check_new_policy(topic, wanted, create.entry)

    async def _check_new_policy(self, topic: str, wanted: TopicDefinition, entry: str) -> None:
        """Checks the policy of a topic that does not exist yet, in a dry run for its namespace."""
        values = {key: setting.value for key, setting in self._inherited_by(topic).items()} | dict(wanted.policy)
        values = {key: value for key, value in values.items() if key not in ("cleanup", "geo_subscriptions")}
        try:
            with about(entry):
                policy = await self._admin.namespaces.policy(_namespace_of(topic), dry_run=True, **values)
        except NotAuthorized:
            return  # The caller administers only some topics of the namespace.
        inherited = self._inherited_by(topic).get("retention")
        is_default = policy.sources["retention"] == "default" or (
            inherited is not None and inherited.source == "default" and "retention" not in wanted.policy
        )
        has_limit = (
            (policy.retention and not is_default)
            or policy.retention_bytes
            or (wanted.partitions and "retention" not in values)
        )
        if wanted.policy.get("cleanup") == "compact,delete" and not has_limit:
            raise InvalidArgument(f"{entry}.cleanup: compact,delete needs a limit: set retention or retention_bytes")

    async def _layout(self, found: TopicDescription, wanted: TopicDefinition, create: Step) -> None:
        topic, entry, partitions, shards = found.topic, create.entry, len(found.partitions), open_shards(found)
        if wanted.partitions and wanted.partitions != partitions:
            place, total = f"{entry}.partitions", {"total": wanted.partitions}
            step = Step(Stage.TOPICS, place, "topics.add_partitions", (topic,), total)
            await call(self._admin, step, dry_run=True)
            self._steps.append(step)
            self._planned_shards[topic] = wanted.partitions
            self._changes.append(DefinitionChange("update", "topic", topic, "partitions", partitions, total["total"]))
        elif wanted.shards and wanted.shards > shards:
            try:
                await call(self._admin, create, dry_run=True)  # It divides an empty topic that a client has created.
            except AlreadyExists:
                remedy = "set partitions" if partitions else "use `magnetar topics split`, or auto with min_shards"
                self._notices.append(
                    f"{entry}.shards: the topic has {shards} instead of {wanted.shards}, because this key applies only "
                    f"to a new topic: {remedy}"
                )
                return
            self._steps.append(create)
            self._planned_shards[topic] = wanted.shards
            self._changes.append(DefinitionChange("update", "topic", topic, "shards", shards, wanted.shards))

    async def _check_subscriptions(self, found: TopicDescription, wanted: TopicDefinition) -> None:
        types = {name: keys["type"] for name, keys in wanted.subscriptions.items() if "type" in keys}
        filters = {name: filter_of(keys["where"]) for name, keys in wanted.subscriptions.items() if "where" in keys}
        limited = [name for name, keys in wanted.subscriptions.items() if keys.keys() & LIMIT_KEYS.keys()]
        if {*types, *filters, *limited}.isdisjoint(found.subscriptions):
            return
        entry = entry_name("topics", found.topic)
        with about(entry):
            existing = await self._admin.subscriptions.list(found.topic, open_only=True)
        for one in existing:
            if one.type in ("stream", "queue") and types.get(one.subscription, one.type) != one.type:
                raise OperationRefused(
                    f"{entry}.subscriptions.{one.subscription}.type: the subscription is a {one.type}, and its type "
                    "cannot change: correct the file, or delete the subscription"
                )
            if filters.get(one.subscription, stored := filter_of(one.where)) != stored:
                await self._replace_filter(found.topic, one.subscription, stored, filters[one.subscription])
            if one.subscription in limited and one.type != KAFKA_GROUP:
                await self._change_limits(found, one, wanted.subscriptions[one.subscription])

    async def _change_limits(self, topic: TopicDescription, found: SubscriptionSummary, wanted: Values) -> None:
        present, name = written_limits(found), f"{topic.topic}/{found.subscription}"
        if limits := changed_limits(wanted, present):
            await self._limit(topic.topic, found.subscription, limits, topic)
        for key, after in limits.items():
            before = present.get(key, NO_LIMITS[key])
            self._changes.append(DefinitionChange("update", "subscription", name, key, before, after))

    async def _replace_filter(self, topic: str, name: str, before: Filter, after: Filter) -> None:
        place, drops = f"{entry_name('topics', topic)}.subscriptions.{name}.where", not covers(after, before)
        keywords = {"where": dict(after), "allow_drop": drops}
        step = Step(Stage.SUBSCRIPTIONS, place, "subscriptions.set_filter", (topic, name), keywords)
        await call(self._admin, step, dry_run=True)
        self._steps.append(step)
        old, new = ({key: list(values) for key, values in one} for one in (before, after))
        self._changes.append(DefinitionChange("update", "subscription", f"{topic}/{name}", "where", old, new))
        if drops:
            self._drops[f"{topic}/{name}", "where"].add(topic)

    # --- grants ---

    async def _grants(self, prune_under: str | None) -> None:
        with about("grants"):
            held = await held_grants(self._admin)
        self._report_kept_grants(held, prune_under)
        steps = []
        for target, actions in self._wanted._grants.items():
            if missing := actions - held.get(target, frozenset()):
                steps.append(self._grant_step("grant", target, missing))
        if prune_under is not None:
            caller = await self._admin.access.whoami()
            for target, actions in held.items():
                unlisted = actions - self._wanted._grants.get(target, frozenset())
                if not is_under(prune_under, target.topics):
                    continue
                if caller.mode == "enforce" and target.principal == caller.principal:
                    if needed := ordered(unlisted & {"admin", "operate"}):
                        self._notices.append(
                            f"{target}: {', '.join(needed)} is not in the file, but stays because it is your own "
                            "permission: add it to the file, or use `magnetar access revoke`"
                        )
                    unlisted -= set(needed)
                if unlisted:
                    steps.append(self._grant_step("revoke", target, unlisted))
        self._progress.total += len(steps)
        await self._progress.map(lambda step: call(self._admin, step, dry_run=True), steps)
        self._steps += steps

    def _report_kept_grants(self, held: Mapping[GrantTarget, frozenset[str]], prune_under: str | None) -> None:
        """Adds a notice for each grant that the file seems to narrow, but that the plan does not revoke."""
        listed = defaultdict[str, list[str]](list)
        for target in self._wanted._grants:
            listed[target.principal].append(target.topics)
        for target, actions in held.items():
            unlisted = actions - self._wanted._grants.get(target, frozenset())
            is_pruned = prune_under is not None and is_under(prune_under, target.topics)
            if unlisted and not is_pruned and any(fnmatchcase(one, target.topics) for one in listed[target.principal]):
                self._notices.append(
                    f"{target}: {', '.join(ordered(unlisted))} is not in the file, but stays: revoke it with "
                    "--prune-grants or `magnetar access revoke`"
                )

    def _grant_step(self, action: str, target: GrantTarget, actions: frozenset[str]) -> Step:
        keys = {"actions": ordered(actions), "topics": target.topics, "subscriptions": target.subscriptions}
        if action == "grant":
            self._changes.append(DefinitionChange("grant", "grant", target.principal, after=keys))
            return Step(Stage.GRANTS, str(target), "access.grant", (target.principal,), keys)
        self._changes.append(DefinitionChange("revoke", "grant", target.principal, before=keys))
        return Step(Stage.REVOCATIONS, str(target), "access.revoke", (target.principal,), keys)

    # --- Kafka's ACLs ---

    async def _kafka_acls(self, prune_under: str | None) -> None:
        """Plans the changes of ACLs. One with the operation `none` is never pruned, because that would widen access."""
        with about("kafka_acls"):
            held = await self._admin.access.kafka_acls.list()
        present, wanted = set(map(_acl_identity, held)), set(self._wanted._kafka_acls)
        steps = [self._acl_step("grant", acl) for acl in self._wanted._kafka_acls if _acl_identity(acl) not in present]
        if prune_under is not None:
            unlisted = (acl for acl in held if acl not in wanted and acl.operation != "none")
            steps += [self._acl_step("revoke", acl) for acl in unlisted if is_acl_under(prune_under, acl)]
        self._progress.total += len(steps)
        await self._progress.map(lambda step: call(self._admin, step, dry_run=True), steps)
        self._steps += steps

    def _acl_step(self, action: str, acl: KafkaAcl) -> Step:
        keys = {key: value for key, value in asdict(acl).items() if key != "principal"}
        entry = f"Kafka ACL of {acl.principal} on {acl.resource} {acl.name[:100]!a}"
        if action == "grant":
            self._changes.append(DefinitionChange("grant", "kafka-acl", acl.principal, after=keys))
            return Step(Stage.KAFKA_ACLS, entry, "access.kafka_acls.create", (acl,))
        self._changes.append(DefinitionChange("revoke", "kafka-acl", acl.principal, before=keys))
        return Step(Stage.REVOCATIONS, entry, "access.kafka_acls.delete", (acl,))


def _acl_identity(acl: KafkaAcl) -> KafkaAcl:
    """Brokers store the operation `none` without a namespace."""
    return replace(acl, namespace="") if acl.operation == "none" else acl


async def held_grants(admin: AdminApi, principal: str | None = None) -> dict[GrantTarget, frozenset[str]]:
    grants = await admin.access.list(principal)
    return {GrantTarget(one.principal, one.topics, one.subscriptions): frozenset(one.actions) for one in grants}


def _skipped_by(subscription: Mapping[str, Any]) -> tuple[float, bool]:
    """Returns a sort key that grows with the messages that a new subscription skips."""
    start = subscription["start"]
    named = {"earliest": -math.inf, "unfinished": -math.inf, "latest": math.inf}
    time_s = named.get(start) or datetime.fromisoformat(start).timestamp()
    return time_s, bool(subscription.get("where"))


def _namespace_of(topic: str) -> str:
    return topic.rpartition("/")[0]


def _values(policy: Effective) -> Mapping[str, Any]:
    return {key: setting.value for key, setting in policy.items()}


def _differing(before: Effective, after: Effective) -> Effective:
    return {key: setting for key, setting in after.items() if setting != before[key]}


def _can_drop(changing: Effective) -> bool:
    return any(POLICY_KEYS[key].keeps for key in changing)
