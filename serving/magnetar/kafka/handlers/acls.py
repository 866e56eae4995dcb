"""Handles the requests that list, create and delete ACLs, which are a view of grants (`protocol/acls.py`).

Every change goes through the native `ChangeGrant` handler with the client's identity. A client can therefore grant and
revoke the same permissions through Kafka's API as with `magnetar access`.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial

from magnetar.auth.grants import ALL_TOPICS, allowing
from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import operation_refused
from magnetar.kafka.handlers.native_admin import NativeCalls
from magnetar.kafka.protocol.acls import Acl, ResourceType, UnsupportedAcl, acls_of, grant_of, matches
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.access_codec import grant_to_message
from magnetar.metadata.model.access_records import GrantRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.v1 import access_pb2
from magnetar.wire.names import InvalidName


class AclRequests:
    """The handlers for DescribeAcls, CreateAcls and DeleteAcls."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._namespace = broker.settings.kafka_namespace

    def handlers(self) -> Handlers:
        return {
            ApiKey.DESCRIBE_ACLS: self._describe_acls,
            ApiKey.CREATE_ACLS: self._create_acls,
            ApiKey.DELETE_ACLS: self._delete_acls,
        }

    async def _matching(
        self, acl_filter: Message, context: Context, *, to_revoke: bool = False
    ) -> dict[Acl, list[GrantRecord]]:
        """Returns the matching ACLs that the caller may manage, each with the single-action grants that produce it."""
        found = defaultdict(list)
        grants = await self._broker.admin.grants.manageable_grants(context, to_revoke=to_revoke)
        async for grant in in_slices(grants, 200):
            for acl, action in acls_of(grant, self._namespace):
                if matches(acl_filter, acl):
                    found[acl].append(replace(grant, actions=frozenset({action})))
        return found

    async def _describe_acls(self, request: KafkaRequest) -> Response:
        async def describe(context: Context) -> Message:
            by_resource = defaultdict(list)
            for acl in await self._matching(request.body, context):
                by_resource[acl.resource_type, acl.resource_name, acl.pattern_type].append(acl.message())
            return {"resources": [acls[0] | {"acls": acls} for acls in by_resource.values()]}

        return {"resources": []} | await NativeCalls(request, self._broker.authorizer).outcome(describe)

    async def _create_acls(self, request: KafkaRequest) -> Response:
        """Creates the ACLs.

        The ACLs that need no grant are handled last, because they may rely on another ACL of the request.
        """
        calls, creations = NativeCalls(request, self._broker.authorizer), request.body["creations"]
        results: dict[int, Message] = {}
        for with_grant in (True, False):
            async for number, creation in in_slices(enumerate(creations)):
                if self._needs_grant(creation) == with_grant:
                    results[number] = await calls.outcome(partial(self._create, request, creation))
        return {"results": [results[number] for number in range(len(creations))]}

    def _needs_grant(self, creation: Message) -> bool:
        try:
            return bool(grant_of(creation, self._namespace).actions)
        except (UnsupportedAcl, InvalidName):
            return False

    async def _create(self, request: KafkaRequest, creation: Message, context: Context) -> None:
        grant = grant_of(creation, self._namespace)
        if grant.actions:
            with request.context.auditing(creation):
                await self._change(grant, context, revoke=False)
        elif grant.topics != ALL_TOPICS:
            context.check(Rule.GRANTS, Resource(grant.topics))
            if allowing(self._broker.access.grants_of(grant.principal), Rule.TOPIC, Resource(grant.topics)) is None:
                raise UnsupportedAcl(
                    "DESCRIBE on a topic cannot be granted by itself: also allow READ, WRITE or ALL on the topic"
                )

    async def _delete_acls(self, request: KafkaRequest) -> Response:
        calls, results = NativeCalls(request, self._broker.authorizer), []
        async for acl_filter in in_slices(request.body["filters"]):
            outcome = await calls.outcome(partial(self._find, acl_filter))
            deleted = [
                acl.message() | await calls.outcome(partial(self._delete, request, acl, grants))
                async for acl, grants in in_slices(outcome.pop("found", {}).items())
            ]
            results.append(outcome | {"matching_acls": deleted})
        return {"filter_results": results}

    async def _find(self, acl_filter: Message, context: Context) -> Message:
        return {"found": await self._matching(acl_filter, context, to_revoke=True)}

    async def _delete(self, request: KafkaRequest, acl: Acl, grants: list[GrantRecord], context: Context) -> None:
        """Revokes the grants behind an ACL, except those that also apply to topics that Kafka clients cannot see."""
        is_topic = acl.resource_type == ResourceType.TOPIC
        wider = [grant for grant in grants if is_topic and not grant.topics.startswith(f"{self._namespace}/")]
        for grant in grants:
            if grant not in wider:
                with request.context.auditing(acl.message()):
                    await self._change(grant, context, revoke=True)
        if wider:
            raise operation_refused(
                "the ACL comes from a grant that also applies to other namespaces: revoke it with `magnetar access "
                f"revoke` (principal=`{wider[0].principal}` topics=`{wider[0].topics}`)"
            )

    async def _change(self, grant: GrantRecord, context: Context, *, revoke: bool) -> None:
        change = access_pb2.ChangeGrantRequest(grant=grant_to_message(grant), revoke=revoke)
        await self._broker.admin.grants.change_grant(change, context)
