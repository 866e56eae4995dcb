"""Builds and parses every key of the metadata store.

Pure: this module does no I/O.

All keys begin with `/magnetar/<cluster>/`. Numbers are written as 16 lower-case hexadecimal digits, so that keys sort
in numeric order. A part of a key is never empty and never contains a `/`, so that no name can form a different key. In
the table, CAS stands for compare-and-set, `<t>/<n>` for tenant and namespace, and the last column says when the key is
deleted. `records.py` explains the records.

A *leased* key is deleted when the lease of the server that wrote it expires. A *claimer* is a broker that is taking
ownership of a shard. The *runner* of a rebalance operation is the server that executes it.

key                                 record                      written by                          deleted
instance                            instance id, text           first server of the cluster, CAS    never
restored                            Restored                    a restore, before all others        by an operator
restore-id                          random text                 each restore                        never
exact-since                         ledger id, decimal text     an exact rebuild                    by other restores
pending/backup                      CopyStatus                  a restore that waits for bookies    when it finishes
pending/copies/<bookie>             CopyStatus                  the bookie, during such a restore   when it finishes
standalone-settings                 JSON object of texts        a standalone server, at its start   never
level                               cluster's level, decimal    first server; any broker, CAS       never
isolation                           empty; tenants are isolated first server of the cluster, CAS    never
clock                               trusted time, decimal text  the broker of a single host         never
sizes                               the store's sizes, text     any broker, CAS                     never
ids/<counter>                       next number, decimal text   a server that needs numbers, CAS    never
topics/<t>/<n>/<topic>              TopicRecord                 a broker that changes it, CAS       deletion's last step
subscriptions/<t>/<n>/<topic>/<s>   SubscriptionRecord          any broker, CAS                     with it or its topic
producers/<t>/<n>/<topic>/<p>       ProducerRecord              the broker that registers it, CAS   unused; with topic
access/mode                         AccessSettings              any broker, for an operator         never
access/tokens/<id>                  Token                       any broker, for an operator         revoked/long expired
access/grants/<p>/<t>/<n>/<t>/<s>   Grant to a principal        any broker, CAS                     revoked
access/acls/<principal>/<hash>      KafkaAcl                    any broker, CAS                     revoked
policies/<t>/<n>                    Policy                      any broker, for an operator, CAS    when it is empty
policies/cluster                    Policy                      any broker, for an operator, CAS    when it is empty
declared/<t>/<n or *>               settings, JSON text         any broker, for Pulsar's admin API  by that API
limits/<kind>/<name>                LimitPolicy                 any broker, for an operator, CAS    when it is empty
created/<principal>/<t>/<n>/<topic> empty: counts for a limit   the broker that creates the topic   with its topic
drained/<shard>/<subscription id>   Drained                     the owner of the sealed shard, CAS  with the shard
shards/<shard>/record               ShardRecord                 its owner; a claimer                deletion's last step
shards/<shard>/ledgers/<ledger>     LedgerRecord, not CLOSED    the shard's owner; a claimer        closed: to ledgers/
pages/<shard>/<page>                older segments              the shard's owner                   trimmed
ledgers/<ledger>                    LedgerRecord, CLOSED        the shard's owner; repair, CAS      when trimmed
index/<bookie>/<ledger>             empty: may store entries    with each change of the ledger      when the bookie left
brokers/<broker>                    BrokerRegistration, leased  the broker                          with its session
last-seen/<broker>                  time and address, text      the broker, every minute            shut down, expired
bookies/<bookie>                    BookieRegistration, leased  the bookie                          with its session
cookies/<bookie>                    Cookie                      the bookie, at its first start      decommissioned
watermarks/<bookie>                 number, decimal text        the bookie, CAS                     never
owned/<broker>/<session>/<shard>    the claim's random mark     with each change of the owner       with the ownership
kafka/nodes/<broker>                number, decimal text        the broker, at its first start, CAS once many are newer
drains/brokers/<broker>             empty: it is drained        any broker, for an operator         undrained
elections/<name>                    leader's name, leased       a candidate that finds it absent    with its lease
copies/<ledger>/<replica slot>      CopyTask                    the closing owner; auditor, CAS     done, or not needed
drains/bookies/<bookie>             Drain                       any broker, for an operator, CAS    undrained, removed
cordons/<bookie>                    empty: it is cordoned       any broker, for an operator, CAS    uncordoned, removed
losses/<bookie>                     Loss                        the auditor, CAS                    bookie back, removed
repair                              RepairSettings              any broker, for an operator, CAS    never
undo                                UndoSettings                first server; any broker, CAS       never
erasures/<t>/<n>/<topic>            Erasure                     any broker; each bookie, CAS        a week after its end
balancing/settings                  BalancingSettings           first server; any broker, CAS       never
balancing/status                    BalancingStatus             the auditor                         never
tier                                TierRecord                  any broker, CAS                     never
geo/peers/<peer>                    GeoPeer                     any broker, for an operator, CAS    removed
geo/markers/<peer instance>         GeoMarkers                  any broker, CAS                     never
geo/namespaces/<t>/<n>              GeoNamespace                any broker, CAS                     never
stamps/own/<peer instance>          GeoStamp                    any broker, CAS                     never
stamps/peer/<peer instance>         GeoStamp                    any broker, CAS                     never
operations/<operation>              Operation                   any broker; its runner, CAS         once many are newer
moves/<operation>/<page>            its moves                   any broker; its runner, CAS         with the operation
schemas/id/<schema>                 Schema                      any broker, with its hash           never
schemas/hash/<sha-256>              its id, decimal text        any broker, with the counter, CAS   never
schemas/next                        next id, decimal text       any broker, CAS                     never
schemas/residue                     id modulo 16, decimal text  any broker, with the counter, CAS   never
schemas/settings                    SubjectSettings, global     any broker                          unset
schemas/settings/<subject>          SubjectSettings             any broker                          unset
topic-schemas/<subject>/<version>   SubjectVersion              any broker, with its schema, CAS    hard-deleted
"""

from enum import Enum

from magnetar.metadata.model.records import VACANT, Owner

COUNTER_SHARD = "shard"
COUNTER_LEDGER = "ledger"
COUNTER_SUBSCRIPTION = "subscription"
COUNTER_KAFKA_NODE = "kafka-node"
COUNTER_KAFKA_PRODUCER = "kafka-producer"

CLUSTERS_PREFIX = "/magnetar/"
NUMBER_MAX = (1 << 64) - 1
NAME = "*"
NUMBER = "#"
VACANT_SLOT = "-"
"""Replaces the bookie id in the key of a copy task if no bookie holds the replica.

It cannot be mistaken for a bookie id, because those begin with a letter, digit or `_`.
"""
_NUMBER_DIGITS = 16
_NUMBER_ALPHABET = frozenset("0123456789abcdef")


class UnknownKey(ValueError):
    """A key that is not of the expected kind."""


class KeyKind(Enum):
    """The parts of each kind of key: NAME, NUMBER, or a literal word."""

    INSTANCE = ("instance",)
    RESTORED = ("restored",)
    RESTORE_ID = ("restore-id",)
    EXACT_SINCE = ("exact-since",)
    PENDING_BACKUP = ("pending", "backup")
    PENDING_COPY = ("pending", "copies", NAME)
    STANDALONE_SETTINGS = ("standalone-settings",)
    LEVEL = ("level",)
    CLOCK = ("clock",)
    SIZES = ("sizes",)
    TENANT_ISOLATION = ("isolation",)
    COUNTER = ("ids", NAME)
    TOPIC = ("topics", NAME, NAME, NAME)
    SUBSCRIPTION = ("subscriptions", NAME, NAME, NAME, NAME)
    PRODUCER = ("producers", NAME, NAME, NAME, NAME)
    POLICY = ("policies", NAME, NAME)
    CLUSTER_POLICY = ("policies", "cluster")
    DECLARED = ("declared", NAME, NAME)
    LIMITS = ("limits", NAME, NAME)
    CREATED_TOPIC = ("created", NAME, NAME, NAME, NAME)
    ACCESS_MODE = ("access", "mode")
    TOKEN = ("access", "tokens", NAME)
    GRANT = ("access", "grants", NAME, NAME, NAME, NAME, NAME)
    ACL = ("access", "acls", NAME, NAME)
    DRAINED = ("drained", NUMBER, NUMBER)
    SHARD = ("shards", NUMBER, "record")
    SHARD_LEDGER = ("shards", NUMBER, "ledgers", NUMBER)
    PAGE = ("pages", NUMBER, NUMBER)
    LEDGER = ("ledgers", NUMBER)
    INDEX = ("index", NAME, NUMBER)
    BROKER = ("brokers", NAME)
    LAST_SEEN = ("last-seen", NAME)
    BOOKIE = ("bookies", NAME)
    COOKIE = ("cookies", NAME)
    WATERMARK = ("watermarks", NAME)
    OWNED = ("owned", NAME, NUMBER, NUMBER)
    KAFKA_NODE = ("kafka", "nodes", NAME)
    BROKER_DRAIN = ("drains", "brokers", NAME)
    ELECTION = ("elections", NAME)
    COPY = ("copies", NUMBER, NAME)
    BOOKIE_DRAIN = ("drains", "bookies", NAME)
    CORDON = ("cordons", NAME)
    LOSS = ("losses", NAME)
    REPAIR = ("repair",)
    UNDO = ("undo",)
    ERASURE = ("erasures", NAME, NAME, NAME)
    BALANCING = ("balancing", "settings")
    BALANCING_STATUS = ("balancing", "status")
    TIER = ("tier",)
    GEO_PEER = ("geo", "peers", NAME)
    GEO_MARKERS = ("geo", "markers", NAME)
    GEO_NAMESPACE = ("geo", "namespaces", NAME, NAME)
    OWN_STAMP = ("stamps", "own", NAME)
    PEER_STAMP = ("stamps", "peer", NAME)
    OPERATION = ("operations", NAME)
    MOVES = ("moves", NAME, NUMBER)
    SCHEMA = ("schemas", "id", NUMBER)
    SCHEMA_HASH = ("schemas", "hash", NAME)
    SCHEMA_NEXT = ("schemas", "next")
    SCHEMA_RESIDUE = ("schemas", "residue")
    ALL_SCHEMA_SETTINGS = ("schemas", "settings")
    SCHEMA_SETTINGS = ("schemas", "settings", NAME)
    SUBJECT_VERSION = ("topic-schemas", NAME, NUMBER)


_KINDS_OF = {word: [kind for kind in KeyKind if kind.value[0] == word] for word in {kind.value[0] for kind in KeyKind}}
"""Kinds of keys by the first word of the key."""


def number(value: int) -> str:
    """Formats a number for use in a key. Raises ValueError unless it is an unsigned 64-bit value."""
    if not 0 <= value <= NUMBER_MAX:
        raise ValueError(f"a number in a key must be unsigned with at most 64 bits: number=`{value}`")
    return f"{value:0{_NUMBER_DIGITS}x}"


def cluster_of(key: str) -> str:
    """Returns the cluster that a key belongs to, or an empty string if it belongs to none."""
    return key.removeprefix(CLUSTERS_PREFIX).partition("/")[0] if key.startswith(CLUSTERS_PREFIX) else ""


def _is_number(part: str) -> bool:
    return len(part) == _NUMBER_DIGITS and _NUMBER_ALPHABET.issuperset(part)


def _name(part: str) -> str:
    if not part or "/" in part:
        raise ValueError(f"a part of a key must not be empty or contain a slash: part=`{part}`")
    return part


def _topic_parts(topic: str) -> tuple[str, str, str]:
    parts = topic.split("/")
    if len(parts) != 3:
        raise ValueError(f"a full topic name must be tenant/namespace/topic: topic=`{topic}`")
    return parts[0], parts[1], parts[2]


def _part(shape: str, value: str | int) -> str:
    if shape == NUMBER:
        assert isinstance(value, int)
        return number(value)
    assert isinstance(value, str)
    return _name(value)


def _render(kind: KeyKind, values: tuple[str | int, ...]) -> str:
    """Returns the key up to the last of the given values, or the whole key if all values are given."""
    parts: list[str] = []
    used = 0
    for shape in kind.value:
        if shape not in (NAME, NUMBER):
            parts.append(shape)
        elif used < len(values):
            parts.append(_part(shape, values[used]))
            used += 1
        else:
            break
    assert used == len(values), "more values than the kind has names and numbers"
    return "/".join(parts)


class Keyspace:
    """Builds and parses the keys of one cluster.

    Builders raise ValueError for invalid parts. Parsers raise UnknownKey for keys of another kind. Every `*_prefix`
    ends in `/`, so it matches only whole parts.
    """

    __slots__ = ("cluster", "root")

    def __init__(self, cluster: str) -> None:
        self.cluster = _name(cluster)
        self.root = f"{CLUSTERS_PREFIX}{cluster}/"

    def __repr__(self) -> str:
        return f"Keyspace({self.cluster!r})"

    def _key(self, kind: KeyKind, *values: str | int) -> str:
        return self.root + _render(kind, values)

    def _prefix(self, kind: KeyKind, *values: str | int) -> str:
        return self.root + _render(kind, values) + "/"

    def parse(self, key: str) -> tuple[KeyKind, tuple[str | int, ...]]:
        """Returns the key's kind and the values of its names and numbers. Raises UnknownKey."""
        if key.startswith(self.root):
            parts = key[len(self.root) :].split("/")
            for kind in _KINDS_OF.get(parts[0], ()):
                values = _match(kind, parts)
                if values is not None:
                    return kind, values
        raise UnknownKey(f"not a key of this cluster: cluster=`{self.cluster}` key=`{key}`")

    def _values(self, kind: KeyKind, key: str) -> tuple[str | int, ...]:
        values = _match(kind, key[len(self.root) :].split("/")) if key.startswith(self.root) else None
        if values is None:
            raise UnknownKey(f"the key is not of the expected kind: kind=`{kind.name}` key=`{key}`")
        return values

    def _names(self, kind: KeyKind, key: str) -> tuple[str, ...]:
        return tuple(value for value in self._values(kind, key) if isinstance(value, str))

    def _numbers(self, kind: KeyKind, key: str) -> tuple[int, ...]:
        return tuple(value for value in self._values(kind, key) if isinstance(value, int))

    # The cluster.

    def instance(self) -> str:
        return self._key(KeyKind.INSTANCE)

    def restored(self) -> str:
        """Returns the key that marks the metadata as restored from a backup.

        Restored metadata does not list the ledgers that were created after the backup.
        """
        return self._key(KeyKind.RESTORED)

    def tenant_isolation(self) -> str:
        """Returns the key that exists in clusters whose brokers isolate tenants by default."""
        return self._key(KeyKind.TENANT_ISOLATION)

    def clock(self) -> str:
        return self._key(KeyKind.CLOCK)

    def sizes(self) -> str:
        return self._key(KeyKind.SIZES)

    def tier(self) -> str:
        return self._key(KeyKind.TIER)

    def restore_id(self) -> str:
        return self._key(KeyKind.RESTORE_ID)

    def restores(self) -> str:
        """Returns the prefix of both `restored` and `restore_id`."""
        return self.restored().removesuffix("d")

    def exact_since(self) -> str:
        """Returns the key of the first ledger id since which every restore was an exact rebuild.

        It exists only if the last restore was one.
        """
        return self._key(KeyKind.EXACT_SINCE)

    def pending_backup(self) -> str:
        """Returns the key that describes the file of a restore that waits for the bookies' copies of the metadata."""
        return self._key(KeyKind.PENDING_BACKUP)

    def pending_copy(self, bookie_id: str) -> str:
        return self._key(KeyKind.PENDING_COPY, bookie_id)

    def pending_prefix(self) -> str:
        return self.pending_backup().removesuffix("backup")

    def standalone_settings(self) -> str:
        return self._key(KeyKind.STANDALONE_SETTINGS)

    def level(self) -> str:
        return self._key(KeyKind.LEVEL)

    def counter(self, name: str) -> str:
        return self._key(KeyKind.COUNTER, name)

    def election(self, name: str) -> str:
        return self._key(KeyKind.ELECTION, name)

    # Copy tasks, and the drained or lost bookies that cause them.

    def copy(self, ledger_id: int, replica_slot: str) -> str:
        return self._key(KeyKind.COPY, ledger_id, VACANT_SLOT if replica_slot == VACANT else replica_slot)

    def copies_prefix(self, ledger_id: int | None = None) -> str:
        return self._prefix(KeyKind.COPY, *(() if ledger_id is None else (ledger_id,)))

    def parse_copy(self, key: str) -> tuple[int, str]:
        """Returns (ledger id, replica slot)."""
        replica_slot = self._names(KeyKind.COPY, key)[0]
        return self._numbers(KeyKind.COPY, key)[0], VACANT if replica_slot == VACANT_SLOT else replica_slot

    def bookie_drain(self, bookie_id: str) -> str:
        return self._key(KeyKind.BOOKIE_DRAIN, bookie_id)

    def bookie_drains_prefix(self) -> str:
        return self._prefix(KeyKind.BOOKIE_DRAIN)

    def parse_bookie_drain(self, key: str) -> str:
        return self._names(KeyKind.BOOKIE_DRAIN, key)[0]

    def cordon(self, bookie_id: str) -> str:
        return self._key(KeyKind.CORDON, bookie_id)

    def cordons_prefix(self) -> str:
        return self._prefix(KeyKind.CORDON)

    def parse_cordon(self, key: str) -> str:
        return self._names(KeyKind.CORDON, key)[0]

    def loss(self, bookie_id: str) -> str:
        return self._key(KeyKind.LOSS, bookie_id)

    def losses_prefix(self) -> str:
        return self._prefix(KeyKind.LOSS)

    def parse_loss(self, key: str) -> str:
        return self._names(KeyKind.LOSS, key)[0]

    def repair(self) -> str:
        return self._key(KeyKind.REPAIR)

    def undo(self) -> str:
        return self._key(KeyKind.UNDO)

    def erasure(self, topic: str) -> str:
        return self._key(KeyKind.ERASURE, *_topic_parts(topic))

    def erasures_prefix(self) -> str:
        return self._prefix(KeyKind.ERASURE)

    def parse_erasure(self, key: str) -> str:
        return "/".join(self._names(KeyKind.ERASURE, key))

    def balancing(self) -> str:
        return self._key(KeyKind.BALANCING)

    def balancing_status(self) -> str:
        return self._key(KeyKind.BALANCING_STATUS)

    def operation(self, operation_id: str) -> str:
        return self._key(KeyKind.OPERATION, operation_id)

    def operations_prefix(self) -> str:
        return self._prefix(KeyKind.OPERATION)

    def parse_operation(self, key: str) -> str:
        return self._names(KeyKind.OPERATION, key)[0]

    def moves(self, operation_id: str, page: int) -> str:
        return self._key(KeyKind.MOVES, operation_id, page)

    def moves_prefix(self, operation_id: str) -> str:
        return self._prefix(KeyKind.MOVES, operation_id)

    # Topics. `topic` is always tenant/namespace/topic.

    def topic(self, topic: str) -> str:
        return self._key(KeyKind.TOPIC, *_topic_parts(topic))

    def topics_prefix(self, tenant: str = "", namespace: str = "") -> str:
        return self._prefix(KeyKind.TOPIC, *_given(tenant, namespace))

    def parse_topic(self, key: str) -> str:
        return "/".join(self._names(KeyKind.TOPIC, key))

    def subscription(self, topic: str, name: str) -> str:
        return self._key(KeyKind.SUBSCRIPTION, *_topic_parts(topic), name)

    def subscriptions_prefix(self, topic: str) -> str:
        return self._prefix(KeyKind.SUBSCRIPTION, *_topic_parts(topic))

    def all_subscriptions_prefix(self) -> str:
        return self._prefix(KeyKind.SUBSCRIPTION)

    def parse_subscription(self, key: str) -> tuple[str, str]:
        """Returns (topic, subscription)."""
        *topic, name = self._names(KeyKind.SUBSCRIPTION, key)
        return "/".join(topic), name

    def producer(self, topic: str, name: str) -> str:
        return self._key(KeyKind.PRODUCER, *_topic_parts(topic), name)

    def producers_prefix(self, topic: str) -> str:
        return self._prefix(KeyKind.PRODUCER, *_topic_parts(topic))

    def policy(self, namespace: str) -> str:
        """Returns the policy key of `namespace` (tenant/namespace), or of the cluster if `namespace` is empty."""
        if not namespace:
            return self._key(KeyKind.CLUSTER_POLICY)
        tenant, _, name = namespace.partition("/")
        return self._key(KeyKind.POLICY, tenant, name)

    def policies_prefix(self) -> str:
        """Returns the prefix of all namespace policies and the cluster policy."""
        return self._prefix(KeyKind.POLICY)

    def declared(self, name: str) -> str:
        """Returns the key of a namespace, given as `tenant/namespace`, or of a tenant, given as `tenant/*`."""
        return self._key(KeyKind.DECLARED, *name.split("/"))

    def declared_prefix(self, tenant: str = "") -> str:
        return self._prefix(KeyKind.DECLARED, *_given(tenant))

    # Limits. The names of namespaces and principals are percent-encoded.

    def limits(self, kind: str, name: str) -> str:
        return self._key(KeyKind.LIMITS, kind, name)

    def limits_prefix(self) -> str:
        return self._prefix(KeyKind.LIMITS)

    def created_topic(self, principal: str, topic: str) -> str:
        """Returns the key that exists while the topic counts toward the principal's topic limit."""
        return self._key(KeyKind.CREATED_TOPIC, principal, *_topic_parts(topic))

    def created_topics_prefix(self, principal: str) -> str:
        return self._prefix(KeyKind.CREATED_TOPIC, principal)

    # Access.

    def access_prefix(self) -> str:
        """Returns the prefix of the grants, the ACLs, the tokens and the access mode."""
        return f"{self.root}access/"

    def access_mode(self) -> str:
        return self._key(KeyKind.ACCESS_MODE)

    def token(self, token_id: str) -> str:
        return self._key(KeyKind.TOKEN, token_id)

    def tokens_prefix(self) -> str:
        return self._prefix(KeyKind.TOKEN)

    def grant(self, principal: str, topics: str, subscriptions: str) -> str:
        """Returns a grant's key. `principal` is percent-encoded; `topics` and `subscriptions` may be patterns."""
        return self._key(KeyKind.GRANT, principal, *_topic_parts(topics), subscriptions)

    def grants_prefix(self, principal: str = "") -> str:
        return self._prefix(KeyKind.GRANT, *_given(principal))

    def acl(self, principal: str, digest: str) -> str:
        """Returns the key of one of Kafka's ACLs. `principal` is percent-encoded."""
        return self._key(KeyKind.ACL, principal, digest)

    def acls_prefix(self, principal: str = "") -> str:
        return self._prefix(KeyKind.ACL, *_given(principal))

    def drained(self, shard_id: int, subscription_id: int) -> str:
        return self._key(KeyKind.DRAINED, shard_id, subscription_id)

    def drained_prefix(self, shard_id: int | None = None) -> str:
        return self._prefix(KeyKind.DRAINED, *(() if shard_id is None else (shard_id,)))

    def parse_drained(self, key: str) -> tuple[int, int]:
        """Returns (shard id, subscription id)."""
        shard_id, subscription_id = self._numbers(KeyKind.DRAINED, key)
        return shard_id, subscription_id

    # Geo-replication.

    def geo_prefix(self) -> str:
        return self.root + "geo/"

    def geo_peer(self, name: str) -> str:
        return self._key(KeyKind.GEO_PEER, name)

    def geo_peers_prefix(self) -> str:
        return self._prefix(KeyKind.GEO_PEER)

    def own_stamp(self, peer_instance: str) -> str:
        return self._key(KeyKind.OWN_STAMP, peer_instance)

    def peer_stamp(self, peer_instance: str) -> str:
        return self._key(KeyKind.PEER_STAMP, peer_instance)

    def geo_markers(self, peer_instance: str) -> str:
        return self._key(KeyKind.GEO_MARKERS, peer_instance)

    def geo_namespace(self, namespace: str) -> str:
        tenant, _, name = namespace.partition("/")
        return self._key(KeyKind.GEO_NAMESPACE, tenant, name)

    def geo_namespaces_prefix(self) -> str:
        return self._prefix(KeyKind.GEO_NAMESPACE)

    # Schemas. A subject is percent-encoded.

    def schema(self, schema_id: int) -> str:
        return self._key(KeyKind.SCHEMA, schema_id)

    def schemas_prefix(self) -> str:
        return self._prefix(KeyKind.SCHEMA)

    def parse_schema(self, key: str) -> int:
        return self._numbers(KeyKind.SCHEMA, key)[0]

    def schema_hash(self, digest: str) -> str:
        return self._key(KeyKind.SCHEMA_HASH, digest)

    def schema_next(self) -> str:
        return self._key(KeyKind.SCHEMA_NEXT)

    def schema_residue(self) -> str:
        return self._key(KeyKind.SCHEMA_RESIDUE)

    def schema_settings_prefix(self) -> str:
        """Returns the prefix of the settings of all subjects, without the cluster-wide settings."""
        return self._prefix(KeyKind.SCHEMA_SETTINGS)

    def schema_settings(self, subject: str) -> str:
        """Returns the key of a subject's settings, or of the cluster-wide settings if `subject` is empty."""
        return self._key(KeyKind.SCHEMA_SETTINGS, subject) if subject else self._key(KeyKind.ALL_SCHEMA_SETTINGS)

    def subject_version(self, subject: str, version: int) -> str:
        return self._key(KeyKind.SUBJECT_VERSION, subject, version)

    def subject_versions_prefix(self, subject: str = "") -> str:
        return self._prefix(KeyKind.SUBJECT_VERSION, *_given(subject))

    def parse_subject_version(self, key: str) -> tuple[str, int]:
        """Returns (subject, version)."""
        return self._names(KeyKind.SUBJECT_VERSION, key)[0], self._numbers(KeyKind.SUBJECT_VERSION, key)[0]

    # Shards and ledgers.

    def shard(self, shard_id: int) -> str:
        return self._key(KeyKind.SHARD, shard_id)

    def shard_prefix(self, shard_id: int) -> str:
        """Returns the prefix of the shard's record and the records of its ledgers that are not CLOSED."""
        return self._prefix(KeyKind.SHARD, shard_id).removesuffix("record/")

    def shard_neighbours(self, shard_id: int) -> str:
        """Returns the common prefix of the 16 shards whose ids differ only in the last hexadecimal digit.

        Unlike the other prefixes, this prefix ends in the middle of a key part.
        """
        return self.shard_prefix(shard_id).removesuffix("/")[:-1]

    def shards_prefix(self) -> str:
        return self._prefix(KeyKind.SHARD)

    def shard_ledger(self, shard_id: int, ledger_id: int) -> str:
        return self._key(KeyKind.SHARD_LEDGER, shard_id, ledger_id)

    def parse_shard_ledger(self, key: str) -> tuple[int, int]:
        """Returns (shard id, ledger id)."""
        shard_id, ledger_id = self._numbers(KeyKind.SHARD_LEDGER, key)
        return shard_id, ledger_id

    def page(self, shard_id: int, page: int) -> str:
        return self._key(KeyKind.PAGE, shard_id, page)

    def pages_prefix(self, shard_id: int) -> str:
        return self._prefix(KeyKind.PAGE, shard_id)

    def ledger(self, ledger_id: int) -> str:
        return self._key(KeyKind.LEDGER, ledger_id)

    def ledgers_prefix(self) -> str:
        return self._prefix(KeyKind.LEDGER)

    def index(self, bookie_id: str, ledger_id: int) -> str:
        return self._key(KeyKind.INDEX, bookie_id, ledger_id)

    def index_prefix(self, bookie_id: str = "") -> str:
        return self._prefix(KeyKind.INDEX, *_given(bookie_id))

    def parse_index(self, key: str) -> tuple[str, int]:
        """Returns (bookie id, ledger id)."""
        bookie_id, ledger_id = self._values(KeyKind.INDEX, key)
        return str(bookie_id), int(ledger_id)

    # Servers.

    def broker(self, broker_id: str) -> str:
        return self._key(KeyKind.BROKER, broker_id)

    def brokers_prefix(self) -> str:
        return self._prefix(KeyKind.BROKER)

    def parse_broker(self, key: str) -> str:
        return self._names(KeyKind.BROKER, key)[0]

    def last_seen(self, broker_id: str) -> str:
        return self._key(KeyKind.LAST_SEEN, broker_id)

    def last_seen_prefix(self) -> str:
        return self._prefix(KeyKind.LAST_SEEN)

    def parse_last_seen(self, key: str) -> str:
        return self._names(KeyKind.LAST_SEEN, key)[0]

    def kafka_node(self, broker_id: str) -> str:
        """Returns the key of the node id by which Kafka clients know the broker. Node ids are never reused."""
        return self._key(KeyKind.KAFKA_NODE, broker_id)

    def kafka_nodes_prefix(self) -> str:
        return self._prefix(KeyKind.KAFKA_NODE)

    def parse_kafka_node(self, key: str) -> str:
        return self._names(KeyKind.KAFKA_NODE, key)[0]

    def broker_drain(self, broker_id: str) -> str:
        """Returns the key that exists while an operator is draining this broker."""
        return self._key(KeyKind.BROKER_DRAIN, broker_id)

    def broker_drains_prefix(self) -> str:
        return self._prefix(KeyKind.BROKER_DRAIN)

    def parse_broker_drain(self, key: str) -> str:
        return self._names(KeyKind.BROKER_DRAIN, key)[0]

    def bookie(self, bookie_id: str) -> str:
        return self._key(KeyKind.BOOKIE, bookie_id)

    def bookies_prefix(self) -> str:
        return self._prefix(KeyKind.BOOKIE)

    def parse_bookie(self, key: str) -> str:
        return self._names(KeyKind.BOOKIE, key)[0]

    def watermark(self, bookie_id: str) -> str:
        return self._key(KeyKind.WATERMARK, bookie_id)

    def watermarks_prefix(self) -> str:
        return self._prefix(KeyKind.WATERMARK)

    def cookie(self, bookie_id: str) -> str:
        return self._key(KeyKind.COOKIE, bookie_id)

    def cookies_prefix(self) -> str:
        return self._prefix(KeyKind.COOKIE)

    def parse_cookie(self, key: str) -> str:
        return self._names(KeyKind.COOKIE, key)[0]

    def owned(self, owner: Owner, shard_id: int) -> str:
        return self._key(KeyKind.OWNED, owner.broker_id, owner.session, shard_id)

    def owned_prefix(self, owner: Owner | None = None, *, broker_id: str = "") -> str:
        """Returns the prefix of the shards owned by one session, by all sessions of `broker_id`, or by any broker."""
        if owner is not None:
            return self._prefix(KeyKind.OWNED, owner.broker_id, owner.session)
        return self._prefix(KeyKind.OWNED, *_given(broker_id))

    def parse_owned(self, key: str) -> tuple[Owner, int]:
        """Returns (owner, shard id)."""
        broker_id, session, shard_id = self._values(KeyKind.OWNED, key)
        return Owner(str(broker_id), int(session)), int(shard_id)


def _given(*names: str) -> tuple[str, ...]:
    """Returns the leading non-empty names. Raises ValueError if a non-empty name follows an empty name."""
    kept = tuple(name for name in names if name)
    if kept != names[: len(kept)]:
        raise ValueError(f"a part of a prefix is missing: parts=`{names}`")
    return kept


def _match(kind: KeyKind, parts: list[str]) -> tuple[str | int, ...] | None:
    shapes = kind.value
    if len(parts) != len(shapes):
        return None
    values: list[str | int] = []
    for shape, part in zip(shapes, parts, strict=True):
        if shape == NAME:
            if not part:
                return None
            values.append(part)
        elif shape == NUMBER:
            if not _is_number(part):
                return None
            values.append(int(part, 16))
        elif shape != part:
            return None
    return tuple(values)
