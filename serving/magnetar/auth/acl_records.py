"""Stores and deletes the ACLs that no grant expresses. `acls.py` has their meaning.

An ACL's key is derived from all of its fields, so a record never changes, and each write can be repeated.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256
from urllib.parse import quote

from magnetar.auth.acls import EVERY, marker_of
from magnetar.auth.authorizer import AccessView
from magnetar.metadata import listing
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.access_codec import decode_acl, encode_acl
from magnetar.metadata.model.access_records import AclRecord, ResourceType
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, MetadataStore, Operation, Put, absent
from magnetar.node.authorization import ANONYMOUS, Resource, Rule
from magnetar.node.rpc import Context


class AclRecords:
    """A change is durable and applied on this broker on return. All methods raise RpcError or MetadataUnavailable."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace, view: AccessView) -> None:
        self._store = store
        self._keyspace = keyspace
        self._view = view

    async def manageable(self, context: Context, principal: str = "", *, to_revoke: bool = False) -> list[AclRecord]:
        """Reads the ACLs that the caller may manage. With `to_revoke`, the result is never stale."""
        present = (await compare_with_present(self._store, self._keyspace)).revision if to_revoke else 0
        stored = listing.items(self._store, self._keyspace.acls_prefix(quote(principal, safe=":@")), at_least=present)
        acls = [decode_acl(item.value) async for item in stored]
        return [acl for acl in acls if context.allows(*needed_to_manage(acl))]

    async def create(self, acl: AclRecord, context: Context) -> None:
        """Stores an ACL."""
        context.check(*needed_to_create(acl))
        acl = marker_of(acl.principal) if acl.is_marker else acl
        key = self.key(acl)
        written = await self._store.txn([absent(key)], [Put(key, encode_acl(acl))])
        if written.succeeded:
            await self._view.applied(written.revision)

    async def delete(self, acl: AclRecord, context: Context) -> None:
        """Deletes an ACL. If the ACL restricts its principal, the same transaction stores the marker."""
        context.check(*needed_to_manage(acl))
        operations: list[Operation] = [Delete(self.key(acl))]
        if acl.restricts and not acl.is_marker:
            marker = marker_of(acl.principal)
            operations.append(Put(self.key(marker), encode_acl(marker)))
        await self._view.applied((await self._store.txn([], operations)).revision)

    @asynccontextmanager
    async def revoking_all(self, principal: str, context: Context) -> AsyncIterator[None]:
        """Deletes the principal's ACLs that the caller may manage, around a block that revokes all of its grants.

        The ACLs go first, because the caller may be revoking its own permissions. The marker goes last, and only an
        operator deletes it, because no other caller is sure to have revoked every grant.
        """
        acls = await self.manageable(context, principal, to_revoke=True)
        for acl in acls:
            if not acl.is_marker:
                await self.delete(acl, context)
        yield
        if any(acl.restricts for acl in acls) and context.allows(Rule.OPERATE, Resource()):
            await self.delete(marker_of(principal), context)

    def key(self, acl: AclRecord) -> str:
        fields = f"{acl.namespace}/{acl.resource_type:d}/{acl.operation:d}/{acl.is_prefix:d}/{acl.name}"
        return self._keyspace.acl(quote(acl.principal, safe=":@"), sha256(fields.encode()).hexdigest())


def may_create(acl: AclRecord, context: Context) -> bool:
    return context.allows(*needed_to_create(acl))


def needed_to_create(acl: AclRecord) -> tuple[Rule, Resource]:
    """As with grants, only an operator may allow something to callers without a token."""
    return (Rule.OPERATE, Resource()) if acl.principal == ANONYMOUS else needed_to_manage(acl)


def needed_to_manage(acl: AclRecord) -> tuple[Rule, Resource]:
    """An ACL that restricts its principal affects all topics, so an administrator of some topics may not manage it.

    A stored marker has no namespace. To show or create one, the caller passes a copy with that of Kafka's clients.
    """
    if not acl.namespace or acl.resource_type == ResourceType.CLUSTER:
        return Rule.OPERATE, Resource()
    return Rule.GRANTS, Resource(f"{acl.namespace}/{EVERY if acl.restricts else acl.pattern}")
