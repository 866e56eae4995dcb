"""The access control records: grants, ACLs, tokens, and the access mode, which says whether brokers enforce them.

Pure: this module does no I/O.
"""

from dataclasses import dataclass, field
from enum import Enum, IntEnum


class Action(Enum):
    """An action that a grant allows on its topics or on the cluster."""

    PRODUCE = "produce"
    CONSUME = "consume"
    ADMIN = "admin"
    VIEW = "view"
    OPERATE = "operate"
    REPLICATE = "replicate"


OF_THE_CLUSTER = frozenset({Action.VIEW, Action.OPERATE})
"""The actions that apply to the whole cluster.

A grant with one of these actions must cover all topics, and only a caller with the `operate` permission may issue it.
"""


class AccessMode(Enum):
    OFF = "off"
    """Every caller may do everything."""
    OBSERVE = "observe"
    """Like OFF, but calls that ENFORCE would reject are logged and counted."""
    ENFORCE = "enforce"
    """Calls that no grant allows are rejected."""


class PortRisk(Enum):
    """Whether a server lets other hosts in without TLS and a login, although its operator has not asked for that."""

    NONE = 0
    OPEN_UNLESS_ENFORCED = 1
    OPEN = 2


class GroupAcls(Enum):
    """Whether each subscription and consumer group needs a permission for its name (`auth/permissions.py`)."""

    UNDECIDED = "undecided"
    """No operator has chosen a rule, which has the effect of OPTIONAL."""
    OPTIONAL = "optional"
    REQUIRED = "required"


@dataclass(frozen=True, slots=True)
class AccessSettings:
    """The settings of access control that apply to the whole cluster."""

    mode: AccessMode
    group_acls: GroupAcls = GroupAcls.UNDECIDED


@dataclass(frozen=True, slots=True)
class GrantRecord:
    """A principal's permissions on a set of topics, identified by principal, topics and subscriptions.

    Attributes:
        topics: A "tenant/namespace/topic" pattern. Each part is a name, a prefix pattern such as "in-*", or "*".
        subscriptions: A name, a prefix pattern or "*", which selects the subscriptions to which `consume` applies.
    """

    principal: str
    topics: str
    actions: frozenset[Action]
    subscriptions: str = "*"
    granted_by: str = ""
    granted_us: int = 0


class ResourceType(IntEnum):
    """What an ACL applies to. The codes are those of Kafka's protocol."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5


class AclOperation(IntEnum):
    """What an ACL allows. The codes are those of Kafka's protocol."""

    NONE = 0
    ANY = 1
    """Asks whether a principal has any ACL at all. It is never stored."""
    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


@dataclass(frozen=True, slots=True)
class AclRecord:
    """One of Kafka's ACLs that no grant expresses. `auth/permissions.py` has the rules.

    Attributes:
        namespace: The "tenant/namespace" of the topics to which the ACL applies.
        name: A prefix, a whole name, or "*" for all names.
    """

    principal: str
    namespace: str
    resource_type: ResourceType
    name: str
    is_prefix: bool
    operation: AclOperation

    @property
    def pattern(self) -> str:
        """The name in the notation of grants."""
        return f"{self.name}*" if self.is_prefix else self.name

    @property
    def restricts(self) -> bool:
        """Whether the record makes its principal need ACLs for groups and transactional ids."""
        return self.resource_type in (ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID)

    @property
    def is_marker(self) -> bool:
        """Whether the record only keeps its principal restricted after the deletion of an ACL."""
        return self.operation is AclOperation.NONE


@dataclass(frozen=True, slots=True)
class ScramKeys:
    """The SCRAM keys (RFC 5802) that a server needs to verify that a client knows a token."""

    salt: bytes = field(repr=False)
    rounds: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """A token issued by this cluster. Its principal is "token:<name>", and several tokens may share a name.

    Attributes:
        digest: The SHA-256 hash of the token's secret part. The secret itself is not stored. The digest is empty if
            the record holds the password of a SCRAM user (`auth/passwords.py`).
    """

    token_id: str
    name: str
    expires_us: int
    digest: bytes = field(repr=False)
    scram_sha_256: ScramKeys
    scram_sha_512: ScramKeys
    created_by: str = ""
    created_us: int = 0

    @property
    def principal(self) -> str:
        return f"token:{self.name}"

    @property
    def is_password(self) -> bool:
        return not self.digest

    def scram_keys(self, algorithm: str) -> ScramKeys:
        """Returns the keys for the hash algorithm "sha256" or "sha512"."""
        return self.scram_sha_256 if algorithm == "sha256" else self.scram_sha_512
