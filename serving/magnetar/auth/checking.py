"""Tells people what a principal may do. The answers come from the same `Permissions` as those of the ports."""

import asyncio
from dataclasses import asdict, replace

from magnetar.auth.authorizer import AccessView
from magnetar.auth.grants import ALL_TOPICS
from magnetar.auth.open_gateways import OpenGateways
from magnetar.catalog.errors import topic_name
from magnetar.metadata.cluster.feature_level import EnabledFeatures
from magnetar.metadata.model.access_codec import (
    action_from_message,
    grant_to_message,
    group_acls_to_message,
    mode_to_message,
)
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, GrantRecord
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.node.authorization import GROUP_PREFIX, Caller, Resource, Rule, of_certificate
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.v1 import access_pb2 as pb

_RULE_OF = {
    Action.PRODUCE: Rule.PRODUCE,
    Action.CONSUME: Rule.CONSUME,
    Action.ADMIN: Rule.ADMIN,
    Action.OPERATE: Rule.OPERATE,
    Action.VIEW: Rule.VIEW,
    Action.REPLICATE: Rule.REPLICATE,
}


class AccessChecks:
    """`namespace` is that of Kafka's clients."""

    def __init__(self, view: AccessView, namespace: str, features: EnabledFeatures, gateways: OpenGateways) -> None:
        self._gateways = gateways
        self._features = features
        self._view = view
        self._namespace = namespace

    @rpc("CheckAccess", needs=Rule.GRANTS, changes=Changes.NOTHING)
    async def check(self, request: pb.CheckAccessRequest, context: Context) -> pb.CheckAccessResponse:
        """Answers as if access were enforced, so that an operator can test the grants before that."""
        try:
            rule = _RULE_OF[action_from_message(request.action)]
        except DamagedRecord as error:
            raise invalid_argument(str(error)) from None
        resource = Resource(topic_name(request.topic) if request.topic else "", request.subscription)
        caller = context.caller
        if request.principal not in ("", caller.principal):
            context.check(Rule.GRANTS, Resource(resource.topic or ALL_TOPICS))
            caller = Caller(request.principal)
        if request.member_of:
            context.check(Rule.GRANTS, Resource(resource.topic or ALL_TOPICS))
            if not caller.principal.startswith("user:"):
                raise invalid_argument("only a user of the identity provider has groups: check user:SUBJECT")
            caller = replace(
                caller, groups=tuple(sorted(one for one in request.member_of if one.startswith(GROUP_PREFIX)))
            )
        if request.is_kafka_group and not (rule is Rule.CONSUME and request.subscription):
            raise invalid_argument("only the action consume applies to a consumer group: check that action")
        if caller.principal.startswith("operator:"):
            problem = of_certificate(caller, rule, resource)
            return pb.CheckAccessResponse(allowed=problem is None, reason=problem, knows_groups=True)
        as_group = replace(resource, operation=AclOperation.READ)
        response = self._decision(caller, rule, as_group if request.is_kafka_group else resource)
        response.knows_groups = True
        is_kafka_topic = resource.topic.rpartition("/")[0] in ("", self._namespace)
        if response.allowed and rule is Rule.CONSUME and request.subscription and is_kafka_topic:
            response.kafka_reason = self._decision(caller, rule, as_group).reason
        return response

    def _decision(self, caller: Caller, rule: Rule, resource: Resource) -> pb.CheckAccessResponse:
        permissions = self._view.permissions_of(caller)
        found = permissions.allowance(rule, resource)
        if isinstance(found, GrantRecord):
            # The record that decides may have only some of the stored grant's actions.
            stored = next(one for one in permissions.grants if replace(one, actions=found.actions) == found)
            return pb.CheckAccessResponse(allowed=True, grant=grant_to_message(stored))
        if found is not None:
            return pb.CheckAccessResponse(allowed=True, kafka_acl=self._acl_message(found))
        return pb.CheckAccessResponse(reason=permissions.problem(rule, resource))

    @rpc("WhoAmI", needs=Rule.ANYONE, changes=Changes.NOTHING)
    async def who_am_i(self, request: pb.WhoAmIRequest, context: Context) -> pb.WhoAmIResponse:
        if request.open_server and SAFE_DEFAULTS not in self._features:
            self._gateways.reported(request.open_server, asyncio.get_running_loop().time())
        caller, permissions = context.caller, self._view.permissions_of(context.caller)
        return pb.WhoAmIResponse(
            principal=caller.principal,
            mode=mode_to_message(self._view.mode),
            grants=map(grant_to_message, permissions.grants),
            expires_us=caller.ends_us,
            kafka_acls=map(self._acl_message, permissions.acls),
            group_acls=group_acls_to_message(self._view.group_acls),
            groups=caller.groups,
            feature_level=self._features.level,
        )

    def _acl_message(self, acl: AclRecord) -> pb.KafkaAcl:
        return pb.KafkaAcl(**asdict(replace(acl, namespace=acl.namespace or self._namespace)))
