"""Applies the permissions on topics to subjects and to schema ids."""

from collections.abc import Callable, Collection

from magnetar.auth.authorizer import AccessView
from magnetar.auth.grants import part_covers
from magnetar.node.authorization import Caller, PortKind, Resource, Rule
from magnetar.node.rpc import Context
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.store import SchemaStore
from magnetar.schema_registry.subjects import checked_subject
from magnetar.wire.names import InvalidName

TenantsOf = Callable[[Caller], Collection[str] | None]
"""Returns the patterns of the tenants whose schemas a caller may read by id, or None if it may read all schemas."""


def isolated_tenants(access: AccessView, caller: Caller) -> Collection[str] | None:
    """Implements `TenantsOf` for a cluster that isolates tenants.

    Callers with a certificate are operators or servers, and may read all schemas.
    """
    if not access.is_enforced or caller.port is PortKind.SERVERS:
        return None
    return {grant.topics.partition("/")[0] for grant in access.permissions_of(caller).grants}


class SubjectPermissions:
    """Checks what a caller may do. `namespace` is the namespace that Kafka clients use."""

    def __init__(self, store: SchemaStore, namespace: str, tenants_of: TenantsOf) -> None:
        self._store = store
        self._namespace = namespace
        self.tenants_of = tenants_of

    def check(self, context: Context, rule: Rule, name: str) -> str:
        """Returns the subject's stored name. Raises RpcError unless the caller has this permission on its topic."""
        try:
            subject, topic = checked_subject(name, self._namespace)
        except InvalidName as error:
            raise SchemaProblem(RegistryCode.INVALID_SUBJECT, str(error)) from None
        context.check(rule, Resource(topic))
        return subject

    def allows(self, context: Context, rule: Rule, subject: str) -> bool:
        return context.allows(rule, Resource(self._topic(subject)))

    async def readable(self, context: Context, ids: Collection[int]) -> set[int]:
        """Returns the ids that the caller may read.

        If tenants are isolated, the caller may read the schemas that are registered or referenced under its tenants'
        subjects. A permission on any one topic of the tenant suffices. Consumers of a dead letter topic need this,
        because its messages keep the schema ids of their original topics, for which those consumers may have no
        permission.
        """
        context.check(Rule.DESCRIBE, Resource())
        wanted, tenants = set(ids), self.tenants_of(context.caller)
        if tenants is None or "*" in tenants:
            return wanted
        seen: set[int] = set()
        async for subject, versions in self._store.subjects(with_deleted=True):
            tenant = self._topic(subject).partition("/")[0]
            if any(part_covers(pattern, tenant) for pattern in tenants):
                seen.update(known.schema_id for known in versions.values())
                if wanted <= seen:
                    return wanted
        pending = list(seen)
        while pending and not wanted <= seen:
            referenced = {one.schema_id for one in (await self._store.record(pending.pop())).references} - seen
            seen |= referenced
            pending += referenced
        return wanted & seen

    def _topic(self, subject: str) -> str:
        return checked_subject(subject, self._namespace)[1]
