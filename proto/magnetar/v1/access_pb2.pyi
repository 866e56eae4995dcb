from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AccessMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACCESS_MODE_UNSPECIFIED: _ClassVar[AccessMode]
    ACCESS_MODE_OFF: _ClassVar[AccessMode]
    ACCESS_MODE_OBSERVE: _ClassVar[AccessMode]
    ACCESS_MODE_ENFORCE: _ClassVar[AccessMode]

class GroupAcls(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GROUP_ACLS_UNSPECIFIED: _ClassVar[GroupAcls]
    GROUP_ACLS_OPTIONAL: _ClassVar[GroupAcls]
    GROUP_ACLS_REQUIRED: _ClassVar[GroupAcls]

class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACTION_UNSPECIFIED: _ClassVar[Action]
    ACTION_PRODUCE: _ClassVar[Action]
    ACTION_CONSUME: _ClassVar[Action]
    ACTION_ADMIN: _ClassVar[Action]
    ACTION_OPERATE: _ClassVar[Action]
    ACTION_VIEW: _ClassVar[Action]
    ACTION_REPLICATE: _ClassVar[Action]
ACCESS_MODE_UNSPECIFIED: AccessMode
ACCESS_MODE_OFF: AccessMode
ACCESS_MODE_OBSERVE: AccessMode
ACCESS_MODE_ENFORCE: AccessMode
GROUP_ACLS_UNSPECIFIED: GroupAcls
GROUP_ACLS_OPTIONAL: GroupAcls
GROUP_ACLS_REQUIRED: GroupAcls
ACTION_UNSPECIFIED: Action
ACTION_PRODUCE: Action
ACTION_CONSUME: Action
ACTION_ADMIN: Action
ACTION_OPERATE: Action
ACTION_VIEW: Action
ACTION_REPLICATE: Action

class Grant(_message.Message):
    __slots__ = ("principal", "topics", "actions", "subscriptions", "granted_by", "granted_us")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    ACTIONS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    GRANTED_BY_FIELD_NUMBER: _ClassVar[int]
    GRANTED_US_FIELD_NUMBER: _ClassVar[int]
    principal: str
    topics: str
    actions: _containers.RepeatedScalarFieldContainer[Action]
    subscriptions: str
    granted_by: str
    granted_us: int
    def __init__(self, principal: _Optional[str] = ..., topics: _Optional[str] = ..., actions: _Optional[_Iterable[_Union[Action, str]]] = ..., subscriptions: _Optional[str] = ..., granted_by: _Optional[str] = ..., granted_us: _Optional[int] = ...) -> None: ...

class KafkaAcl(_message.Message):
    __slots__ = ("principal", "namespace", "resource_type", "operation", "name", "is_prefix")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_TYPE_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    principal: str
    namespace: str
    resource_type: int
    operation: int
    name: str
    is_prefix: bool
    def __init__(self, principal: _Optional[str] = ..., namespace: _Optional[str] = ..., resource_type: _Optional[int] = ..., operation: _Optional[int] = ..., name: _Optional[str] = ..., is_prefix: bool = ...) -> None: ...

class Token(_message.Message):
    __slots__ = ("token_id", "name", "expires_us", "digest", "created_by", "created_us", "scram_sha_256", "scram_sha_512")
    TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_US_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    CREATED_BY_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    SCRAM_SHA_256_FIELD_NUMBER: _ClassVar[int]
    SCRAM_SHA_512_FIELD_NUMBER: _ClassVar[int]
    token_id: str
    name: str
    expires_us: int
    digest: bytes
    created_by: str
    created_us: int
    scram_sha_256: ScramKeys
    scram_sha_512: ScramKeys
    def __init__(self, token_id: _Optional[str] = ..., name: _Optional[str] = ..., expires_us: _Optional[int] = ..., digest: _Optional[bytes] = ..., created_by: _Optional[str] = ..., created_us: _Optional[int] = ..., scram_sha_256: _Optional[_Union[ScramKeys, _Mapping]] = ..., scram_sha_512: _Optional[_Union[ScramKeys, _Mapping]] = ...) -> None: ...

class ScramKeys(_message.Message):
    __slots__ = ("salt", "rounds", "stored_key", "server_key")
    SALT_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    STORED_KEY_FIELD_NUMBER: _ClassVar[int]
    SERVER_KEY_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    rounds: int
    stored_key: bytes
    server_key: bytes
    def __init__(self, salt: _Optional[bytes] = ..., rounds: _Optional[int] = ..., stored_key: _Optional[bytes] = ..., server_key: _Optional[bytes] = ...) -> None: ...

class AccessSettings(_message.Message):
    __slots__ = ("mode", "group_acls")
    MODE_FIELD_NUMBER: _ClassVar[int]
    GROUP_ACLS_FIELD_NUMBER: _ClassVar[int]
    mode: AccessMode
    group_acls: GroupAcls
    def __init__(self, mode: _Optional[_Union[AccessMode, str]] = ..., group_acls: _Optional[_Union[GroupAcls, str]] = ...) -> None: ...

class ChangeGrantRequest(_message.Message):
    __slots__ = ("grant", "revoke", "dry_run")
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    grant: Grant
    revoke: bool
    dry_run: bool
    def __init__(self, grant: _Optional[_Union[Grant, _Mapping]] = ..., revoke: bool = ..., dry_run: bool = ...) -> None: ...

class ChangeGrantResponse(_message.Message):
    __slots__ = ("grants", "warning")
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    warning: str
    def __init__(self, grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., warning: _Optional[str] = ...) -> None: ...

class ChangeKafkaAclRequest(_message.Message):
    __slots__ = ("acl", "revoke", "dry_run")
    ACL_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    acl: KafkaAcl
    revoke: bool
    dry_run: bool
    def __init__(self, acl: _Optional[_Union[KafkaAcl, _Mapping]] = ..., revoke: bool = ..., dry_run: bool = ...) -> None: ...

class ChangeKafkaAclResponse(_message.Message):
    __slots__ = ("warning",)
    WARNING_FIELD_NUMBER: _ClassVar[int]
    warning: str
    def __init__(self, warning: _Optional[str] = ...) -> None: ...

class ListGrantsRequest(_message.Message):
    __slots__ = ("principal", "topic", "granted_by", "after", "limit", "kafka_acls")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GRANTED_BY_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ACLS_FIELD_NUMBER: _ClassVar[int]
    principal: str
    topic: str
    granted_by: str
    after: str
    limit: int
    kafka_acls: bool
    def __init__(self, principal: _Optional[str] = ..., topic: _Optional[str] = ..., granted_by: _Optional[str] = ..., after: _Optional[str] = ..., limit: _Optional[int] = ..., kafka_acls: bool = ...) -> None: ...

class ListGrantsResponse(_message.Message):
    __slots__ = ("grants", "more", "last", "kafka_acls")
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ACLS_FIELD_NUMBER: _ClassVar[int]
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    more: bool
    last: str
    kafka_acls: _containers.RepeatedCompositeFieldContainer[KafkaAcl]
    def __init__(self, grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., more: bool = ..., last: _Optional[str] = ..., kafka_acls: _Optional[_Iterable[_Union[KafkaAcl, _Mapping]]] = ...) -> None: ...

class CheckAccessRequest(_message.Message):
    __slots__ = ("principal", "action", "topic", "subscription", "is_kafka_group", "member_of")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    IS_KAFKA_GROUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_OF_FIELD_NUMBER: _ClassVar[int]
    principal: str
    action: Action
    topic: str
    subscription: str
    is_kafka_group: bool
    member_of: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, principal: _Optional[str] = ..., action: _Optional[_Union[Action, str]] = ..., topic: _Optional[str] = ..., subscription: _Optional[str] = ..., is_kafka_group: bool = ..., member_of: _Optional[_Iterable[str]] = ...) -> None: ...

class CheckAccessResponse(_message.Message):
    __slots__ = ("allowed", "grant", "kafka_acl", "reason", "kafka_reason", "knows_groups")
    ALLOWED_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ACL_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    KAFKA_REASON_FIELD_NUMBER: _ClassVar[int]
    KNOWS_GROUPS_FIELD_NUMBER: _ClassVar[int]
    allowed: bool
    grant: Grant
    kafka_acl: KafkaAcl
    reason: str
    kafka_reason: str
    knows_groups: bool
    def __init__(self, allowed: bool = ..., grant: _Optional[_Union[Grant, _Mapping]] = ..., kafka_acl: _Optional[_Union[KafkaAcl, _Mapping]] = ..., reason: _Optional[str] = ..., kafka_reason: _Optional[str] = ..., knows_groups: bool = ...) -> None: ...

class ConfigureAccessRequest(_message.Message):
    __slots__ = ("mode", "dry_run")
    MODE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    mode: AccessMode
    dry_run: bool
    def __init__(self, mode: _Optional[_Union[AccessMode, str]] = ..., dry_run: bool = ...) -> None: ...

class ConfigureAccessResponse(_message.Message):
    __slots__ = ("mode", "obstacles", "warning")
    MODE_FIELD_NUMBER: _ClassVar[int]
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    mode: AccessMode
    obstacles: _containers.RepeatedScalarFieldContainer[str]
    warning: str
    def __init__(self, mode: _Optional[_Union[AccessMode, str]] = ..., obstacles: _Optional[_Iterable[str]] = ..., warning: _Optional[str] = ...) -> None: ...

class ConfigureGroupAclsRequest(_message.Message):
    __slots__ = ("group_acls", "dry_run")
    GROUP_ACLS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    group_acls: GroupAcls
    dry_run: bool
    def __init__(self, group_acls: _Optional[_Union[GroupAcls, str]] = ..., dry_run: bool = ...) -> None: ...

class ConfigureGroupAclsResponse(_message.Message):
    __slots__ = ("group_acls", "obstacles", "losses", "omitted_losses", "silent_brokers", "warning")
    GROUP_ACLS_FIELD_NUMBER: _ClassVar[int]
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    OMITTED_LOSSES_FIELD_NUMBER: _ClassVar[int]
    SILENT_BROKERS_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    group_acls: GroupAcls
    obstacles: _containers.RepeatedScalarFieldContainer[str]
    losses: _containers.RepeatedCompositeFieldContainer[AccessLoss]
    omitted_losses: int
    silent_brokers: _containers.RepeatedScalarFieldContainer[str]
    warning: str
    def __init__(self, group_acls: _Optional[_Union[GroupAcls, str]] = ..., obstacles: _Optional[_Iterable[str]] = ..., losses: _Optional[_Iterable[_Union[AccessLoss, _Mapping]]] = ..., omitted_losses: _Optional[int] = ..., silent_brokers: _Optional[_Iterable[str]] = ..., warning: _Optional[str] = ...) -> None: ...

class AccessLoss(_message.Message):
    __slots__ = ("principal", "topics", "kept", "lost", "lost_count")
    class Name(_message.Message):
        __slots__ = ("topic", "name", "is_group")
        TOPIC_FIELD_NUMBER: _ClassVar[int]
        NAME_FIELD_NUMBER: _ClassVar[int]
        IS_GROUP_FIELD_NUMBER: _ClassVar[int]
        topic: str
        name: str
        is_group: bool
        def __init__(self, topic: _Optional[str] = ..., name: _Optional[str] = ..., is_group: bool = ...) -> None: ...
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    LOST_COUNT_FIELD_NUMBER: _ClassVar[int]
    principal: str
    topics: str
    kept: _containers.RepeatedScalarFieldContainer[str]
    lost: _containers.RepeatedCompositeFieldContainer[AccessLoss.Name]
    lost_count: int
    def __init__(self, principal: _Optional[str] = ..., topics: _Optional[str] = ..., kept: _Optional[_Iterable[str]] = ..., lost: _Optional[_Iterable[_Union[AccessLoss.Name, _Mapping]]] = ..., lost_count: _Optional[int] = ...) -> None: ...

class CreateTokenRequest(_message.Message):
    __slots__ = ("name", "expires_us", "dry_run")
    NAME_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_US_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    name: str
    expires_us: int
    dry_run: bool
    def __init__(self, name: _Optional[str] = ..., expires_us: _Optional[int] = ..., dry_run: bool = ...) -> None: ...

class CreateTokenResponse(_message.Message):
    __slots__ = ("secret", "token")
    SECRET_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    secret: str
    token: Token
    def __init__(self, secret: _Optional[str] = ..., token: _Optional[_Union[Token, _Mapping]] = ...) -> None: ...

class ListTokensRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListTokensResponse(_message.Message):
    __slots__ = ("tokens",)
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    tokens: _containers.RepeatedCompositeFieldContainer[Token]
    def __init__(self, tokens: _Optional[_Iterable[_Union[Token, _Mapping]]] = ...) -> None: ...

class RevokeTokenRequest(_message.Message):
    __slots__ = ("token_id", "dry_run")
    TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    token_id: str
    dry_run: bool
    def __init__(self, token_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class RevokeTokenResponse(_message.Message):
    __slots__ = ("token", "warning")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    token: Token
    warning: str
    def __init__(self, token: _Optional[_Union[Token, _Mapping]] = ..., warning: _Optional[str] = ...) -> None: ...

class WhoAmIRequest(_message.Message):
    __slots__ = ("open_server",)
    OPEN_SERVER_FIELD_NUMBER: _ClassVar[int]
    open_server: str
    def __init__(self, open_server: _Optional[str] = ...) -> None: ...

class WhoAmIResponse(_message.Message):
    __slots__ = ("principal", "mode", "grants", "expires_us", "kafka_acls", "group_acls", "groups", "feature_level")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_US_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ACLS_FIELD_NUMBER: _ClassVar[int]
    GROUP_ACLS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    principal: str
    mode: AccessMode
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    expires_us: int
    kafka_acls: _containers.RepeatedCompositeFieldContainer[KafkaAcl]
    group_acls: GroupAcls
    groups: _containers.RepeatedScalarFieldContainer[str]
    feature_level: int
    def __init__(self, principal: _Optional[str] = ..., mode: _Optional[_Union[AccessMode, str]] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., expires_us: _Optional[int] = ..., kafka_acls: _Optional[_Iterable[_Union[KafkaAcl, _Mapping]]] = ..., group_acls: _Optional[_Union[GroupAcls, str]] = ..., groups: _Optional[_Iterable[str]] = ..., feature_level: _Optional[int] = ...) -> None: ...
