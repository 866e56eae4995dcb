"""Converts grants, ACLs, tokens and the access mode to and from stored bytes and protobuf messages."""

from dataclasses import asdict

from magnetar.metadata.model.access_records import (
    AccessMode,
    AccessSettings,
    AclOperation,
    AclRecord,
    Action,
    GrantRecord,
    GroupAcls,
    ResourceType,
    ScramKeys,
    TokenRecord,
)
from magnetar.metadata.model.codec import DamagedRecord, parse_record
from magnetar.v1 import access_pb2 as pb

_ACTIONS: dict[Action, pb.Action] = {action: getattr(pb, f"ACTION_{action.name}") for action in Action}
_ACTION_OF: dict[int, Action] = {number: action for action, number in _ACTIONS.items()}
_MODES: dict[AccessMode, pb.AccessMode] = {mode: getattr(pb, f"ACCESS_MODE_{mode.name}") for mode in AccessMode}
_MODE_OF: dict[int, AccessMode] = {number: mode for mode, number in _MODES.items()}
_GROUP_ACLS: dict[GroupAcls, pb.GroupAcls] = {
    GroupAcls.UNDECIDED: pb.GROUP_ACLS_UNSPECIFIED,
    GroupAcls.OPTIONAL: pb.GROUP_ACLS_OPTIONAL,
    GroupAcls.REQUIRED: pb.GROUP_ACLS_REQUIRED,
}
_GROUP_ACLS_OF: dict[int, GroupAcls] = {number: rule for rule, number in _GROUP_ACLS.items()}


def action_from_message(number: int) -> Action:
    """Converts a protobuf enum value to an action. Raises DamagedRecord if the value is unknown."""
    if number not in _ACTION_OF:
        raise DamagedRecord(f"this server does not know the action: upgrade this server (action=`{number}`)")
    return _ACTION_OF[number]


def grant_to_message(grant: GrantRecord) -> pb.Grant:
    return pb.Grant(
        principal=grant.principal,
        topics=grant.topics,
        actions=sorted(_ACTIONS[action] for action in grant.actions),
        subscriptions=grant.subscriptions,
        granted_by=grant.granted_by,
        granted_us=grant.granted_us,
    )


def grant_from_message(message: pb.Grant) -> GrantRecord:
    """Converts a protobuf message to a grant. Raises DamagedRecord if an action is unknown."""
    return GrantRecord(
        principal=message.principal,
        topics=message.topics,
        actions=frozenset(map(action_from_message, message.actions)),
        subscriptions=message.subscriptions or "*",
        granted_by=message.granted_by,
        granted_us=message.granted_us,
    )


def encode_grant(grant: GrantRecord) -> bytes:
    return grant_to_message(grant).SerializeToString(deterministic=True)


def decode_grant(data: bytes) -> GrantRecord:
    return grant_from_message(parse_record(pb.Grant, data))


def encode_acl(acl: AclRecord) -> bytes:
    return pb.KafkaAcl(**asdict(acl)).SerializeToString(deterministic=True)


def decode_acl(data: bytes) -> AclRecord:
    """Decodes a stored ACL. Raises DamagedRecord."""
    message = parse_record(pb.KafkaAcl, data)
    try:
        kind, operation = ResourceType(message.resource_type), AclOperation(message.operation)
    except ValueError as error:
        raise DamagedRecord(f"this server does not know the ACL: upgrade this server (cause=`{error}`)") from None
    return AclRecord(message.principal, message.namespace, kind, message.name, message.is_prefix, operation)


def token_to_message(token: TokenRecord) -> pb.Token:
    """Converts a token to a message without its credentials, for use in token listings."""
    return pb.Token(
        token_id=token.token_id,
        name=token.name,
        expires_us=token.expires_us,
        created_by=token.created_by,
        created_us=token.created_us,
    )


def decode_known_permissions(data: bytes) -> GrantRecord:
    """Decodes a grant, dropping actions from newer versions, which allow nothing on this server.

    To modify a grant, use `decode_grant` instead, so that no action is lost.
    """
    message = parse_record(pb.Grant, data)
    known = [action for action in message.actions if action in _ACTION_OF]
    del message.actions[:]
    message.actions.extend(known)
    return grant_from_message(message)


def encode_token(token: TokenRecord) -> bytes:
    message = token_to_message(token)
    message.digest = token.digest
    message.scram_sha_256.CopyFrom(_keys_to_message(token.scram_sha_256))
    message.scram_sha_512.CopyFrom(_keys_to_message(token.scram_sha_512))
    return message.SerializeToString(deterministic=True)


def decode_token(data: bytes) -> TokenRecord:
    """Decodes a stored token. Raises DamagedRecord."""
    message = parse_record(pb.Token, data)
    return TokenRecord(
        token_id=message.token_id,
        name=message.name,
        expires_us=message.expires_us,
        digest=message.digest,
        scram_sha_256=_keys_from_message(message.scram_sha_256),
        scram_sha_512=_keys_from_message(message.scram_sha_512),
        created_by=message.created_by,
        created_us=message.created_us,
    )


def _keys_to_message(keys: ScramKeys) -> pb.ScramKeys:
    return pb.ScramKeys(salt=keys.salt, rounds=keys.rounds, stored_key=keys.stored_key, server_key=keys.server_key)


def _keys_from_message(message: pb.ScramKeys) -> ScramKeys:
    return ScramKeys(message.salt, message.rounds, message.stored_key, message.server_key)


def mode_to_message(mode: AccessMode) -> pb.AccessMode:
    return _MODES[mode]


def mode_from_message(number: int) -> AccessMode:
    """Converts a protobuf enum value to an access mode. Raises DamagedRecord if the value is unknown."""
    if number == pb.ACCESS_MODE_UNSPECIFIED:
        return AccessMode.OFF
    if number not in _MODE_OF:
        raise DamagedRecord(f"this server does not know the access mode: upgrade this server (mode=`{number}`)")
    return _MODE_OF[number]


def encode_mode(mode: AccessMode) -> bytes:
    return pb.AccessSettings(mode=mode_to_message(mode)).SerializeToString()


def decode_mode(data: bytes) -> AccessMode:
    """Decodes the stored access mode. Raises DamagedRecord."""
    return mode_from_message(parse_record(pb.AccessSettings, data).mode)


def group_acls_to_message(rule: GroupAcls) -> pb.GroupAcls:
    return _GROUP_ACLS[rule]


def group_acls_from_message(number: int) -> GroupAcls:
    """Converts a protobuf enum value to a rule for group ACLs. Raises DamagedRecord if the value is unknown."""
    if number not in _GROUP_ACLS_OF:
        raise DamagedRecord(f"this server does not know the rule for group ACLs: upgrade this server (rule=`{number}`)")
    return _GROUP_ACLS_OF[number]


def encode_settings(settings: AccessSettings) -> bytes:
    mode, group_acls = mode_to_message(settings.mode), group_acls_to_message(settings.group_acls)
    return pb.AccessSettings(mode=mode, group_acls=group_acls).SerializeToString()


def decode_settings(data: bytes) -> AccessSettings:
    """Decodes the whole record of which `decode_mode` reads the mode. Raises DamagedRecord."""
    message = parse_record(pb.AccessSettings, data)
    return AccessSettings(mode_from_message(message.mode), group_acls_from_message(message.group_acls))
