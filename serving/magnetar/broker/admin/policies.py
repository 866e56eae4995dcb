"""Admin handler for the policy of a topic, a namespace or the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from magnetar.catalog.errors import checked_name, operation_refused, topic_name
from magnetar.catalog.policy import DEFAULT, InvalidPolicy, changed, check, default_of, resolved
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.model.codec import (
    DamagedRecord,
    retention_policy_from_message,
    retention_policy_to_message,
    scaling_policy_from_message,
    scaling_policy_to_message,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import DELIVERY
from magnetar.metadata.model.records import AutoScaling, Policy, TopicRecord
from magnetar.metadata.store import MetadataStore
from magnetar.node.rpc import Context, UnaryHandler, invalid_argument, parse
from magnetar.v1 import admin_pb2 as pb


class PolicyAdmin:
    def __init__(self, topics: TopicCatalog, store: MetadataStore, keyspace: Keyspace) -> None:
        self._topics = topics
        self._policies = topics.policies
        self._store = store
        self._keyspace = keyspace

    def methods(self) -> Mapping[str, UnaryHandler]:
        return {"ConfigurePolicy": self.configure}

    async def configure(self, data: bytes, _context: Context) -> bytes:
        request = parse(pb.ConfigurePolicyRequest, data)
        if request.topic and request.namespace:
            raise invalid_argument("a policy belongs to either a topic or a namespace: specify exactly one of them")
        topic = topic_name(request.topic) if request.topic else ""
        namespace = topic.rpartition("/")[0] or namespace_name(request.namespace)
        record = (await self._topics.read(topic)).record if topic else None
        scopes = await self._scopes(record, namespace)
        default = DEFAULT if record is None else default_of(record)
        scope = next(iter(scopes))
        try:
            values = Policy(
                scaling_policy_from_message(request.scaling), retention_policy_from_message(request.keeping)
            )
            before, scopes[scope] = scopes[scope], changed(scopes[scope], values, request.unset)
            applied, sources = resolved(scopes, default)
            if scopes[scope] != before:
                check(applied, resolved({**scopes, scope: before}, default)[0])
                if record is not None and record.partitions and values.scaling.auto is AutoScaling.ON:
                    raise operation_refused(f"the topic has partitions, which never split or merge (topic=`{topic}`)")
                if before.keeping != scopes[scope].keeping:
                    await self._check_level()
                if not request.dry_run:
                    await self._change(topic, namespace, values, request.unset)
        except (DamagedRecord, InvalidPolicy) as error:
            raise invalid_argument(str(error)) from None
        return pb.ConfigurePolicyResponse(
            scaling=scaling_policy_to_message(applied.scaling),
            keeping=retention_policy_to_message(applied.keeping),
            sources=sources,
        ).SerializeToString()

    async def _check_level(self) -> None:
        """Checks the feature level. Older brokers would drop the retention fields and then delete messages early."""
        if blocker := await feature_blocker(self._store, self._keyspace, DELIVERY):
            raise operation_refused(f"retention policies cannot be set yet: {blocker}")

    async def _scopes(self, record: TopicRecord | None, namespace: str) -> dict[str, Policy]:
        """Returns the policy of each applicable scope, starting with the narrowest, which the request names."""
        scopes = {} if record is None else {"topic": record.policy}
        if namespace:
            scopes["namespace"] = await self._policies.read(namespace)
        return {**scopes, "cluster": await self._policies.read("")}

    async def _change(self, topic: str, namespace: str, values: Policy, unset: Iterable[str]) -> None:
        def change(policy: Policy) -> Policy:
            return changed(policy, values, unset)

        if topic:
            await self._topics.change_policy(topic, change)
        else:
            await self._policies.change(namespace, change)


def namespace_name(text: str) -> str:
    """`tenant/namespace`, or "". Raises RpcError(INVALID_ARGUMENT)."""
    if not text:
        return ""
    tenant, slash, name = text.partition("/")
    if not slash:
        raise invalid_argument(f"invalid namespace: use the form tenant/namespace (namespace=`{text[:300]}`)")
    return f"{checked_name('tenant', tenant)}/{checked_name('namespace', name)}"
