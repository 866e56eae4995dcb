"""The contents of a definitions file, and every check of them that needs no cluster."""

import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import date
from difflib import get_close_matches
from typing import Any, NamedTuple, get_args

from magnetar.client._admin.access import AccessAction, KafkaAcl, check_acl
from magnetar.client._admin.definitions import syntax
from magnetar.client._admin.definitions.keys import POLICY_KEYS, read_value, written_value
from magnetar.client._admin.definitions.limits import LIMIT_KEYS, check_limits
from magnetar.client._core.names import checked_name, checked_namespace, full_topic
from magnetar.client._core.text_forms import time_of
from magnetar.client.errors import InvalidArgument
from magnetar.runtime.policies import NEVER, Values
from magnetar.wire.filters import filter_of
from magnetar.wire.names import DEFAULT_NAMESPACE, DEFAULT_TENANT

SHARDS_MAX = 64
PARTITIONS_MAX = 1_024
ACTIONS: tuple[AccessAction, ...] = get_args(AccessAction)
SECTIONS = "cluster", "namespaces", "topics", "grants", "kafka_acls"
TOPIC_KEYS = "shards", "partitions", "subscriptions"
GRANT_KEYS = "principal", "actions", "topics", "subscriptions"
ACL_KEYS = "principal", "operation", "resource", "name", "prefixed", "namespace"
CLUSTER = "cluster"

_SECRET = re.compile(r"mgt_[\w-]{40,}")
_SECRET_KEYS = "token", "tokens", "secret", "password"
_NO_SECRETS = "the file holds no secrets: create tokens with `magnetar access token create`, and grant to token:NAME"


class GrantTarget(NamedTuple):
    """What identifies a grant."""

    principal: str
    topics: str
    subscriptions: str

    def __str__(self) -> str:
        subscriptions = "" if self.subscriptions == "*" else f" for subscription {self.subscriptions}"
        return f"grant to {self.principal} on {self.topics}{subscriptions}"


@dataclass(frozen=True, slots=True)
class TopicDefinition:
    """A topic's entry. `subscriptions` has the values of SUBSCRIPTION_KEYS for each name."""

    shards: int | None = None
    partitions: int | None = None
    policy: Values = field(default_factory=dict)
    subscriptions: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ClusterDefinitions:
    """The validated policies, topics, subscriptions and grants of a definitions file.

    Create it with `load`, `parse` or `from_dict`, or with `client.admin.definitions.export`.
    """

    _cluster: Values | None
    _namespaces: Mapping[str, Values]
    _topics: Mapping[str, TopicDefinition]
    _grants: Mapping[GrantTarget, frozenset[str]]
    _kafka_acls: tuple[KafkaAcl, ...] = ()

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> ClusterDefinitions:
        """Reads a TOML or JSON file.

        Raises:
            InvalidArgument: The file is invalid. The message names the line, or the entry and the key.
            OSError: The file cannot be read.
        """
        with open(path, "rb") as file, _at(os.fspath(path)):
            return cls.parse(file.read(syntax.FILE_BYTES_MAX + 1))

    @classmethod
    def parse(cls, text: str | bytes) -> ClusterDefinitions:
        """Like `load`, but takes the contents of a file."""
        return cls.from_dict(syntax.parsed(text if isinstance(text, str) else syntax.decoded(text)))

    @classmethod
    def from_dict(cls, document: Mapping[str, Any]) -> ClusterDefinitions:
        """Validates a dict that has the structure of a file. Raises InvalidArgument."""
        with _at(""):
            if not _table(document, SECTIONS):
                raise ValueError('the file is empty: add an entry such as [topics."orders"]')
        return cls(
            _policy(CLUSTER, document[CLUSTER]) if CLUSTER in document else None,
            _entries("namespaces", document, checked_namespace, _policy),
            _entries("topics", document, full_topic, _topic),
            _grants(document.get("grants", [])),
            _kafka_acls(document.get("kafka_acls", [])),
        )

    def to_dict(self) -> dict[str, Any]:
        """Returns the structure of the file, in which all values are JSON types."""
        sections = {
            "namespaces": {name: _written(policy) for name, policy in self._namespaces.items()},
            "topics": {name: _written_topic(topic) for name, topic in self._topics.items()},
            "grants": [_written_grant(*grant) for grant in self._grants.items()],
            "kafka_acls": [asdict(acl) for acl in self._kafka_acls],
        }
        cluster = {} if self._cluster is None else {CLUSTER: _written(self._cluster)}
        return cluster | {name: section for name, section in sections.items() if section}

    def to_toml(self) -> str:
        """Returns the text of the file."""
        return syntax.toml_text(self.to_dict())


def entry_name(section: str, name: str) -> str:
    """Returns an entry's name as its heading in a file has it."""
    return f"{section}.{syntax.quoted(name)}"


def ordered(actions: Collection[str]) -> list[str]:
    """Returns the actions in their usual order, followed by those that only newer brokers know."""
    return [action for action in ACTIONS if action in actions] + sorted(set(actions).difference(ACTIONS))


# --- reading ---


@contextmanager
def _at(place: str) -> Iterator[None]:
    """Converts a ValueError to InvalidArgument with a message that begins with the place."""
    try:
        yield
    except ValueError as error:
        raise InvalidArgument(_SECRET.sub("...", f"{place}: {error}" if place else str(error))) from None


def _table(value: object, known: Collection[str] | None = None) -> Mapping[str, Any]:
    """Returns the value if it is a table that has only known keys. Raises ValueError."""
    if not isinstance(value, Mapping) or not all(isinstance(key, str) for key in value):
        raise ValueError(f"expected a table of keys and values (type=`{type(value).__name__}`)")
    for key in value if known is not None else ():
        if known is None or key in known:
            continue
        if key.lower() in _SECRET_KEYS:
            remedy = _NO_SECRETS
        elif close := get_close_matches(key[:100].lower(), known, 1):
            remedy = f"did you mean {close[0]}?"
        elif isinstance(value[key], Mapping) and known is not SECTIONS:
            remedy = 'put a name that contains a dot in quotes, as in "orders.v2"'
        else:
            remedy = f"use one of {', '.join(known)}"
        raise ValueError(f"unknown key {syntax.key_text(key[:100])}: {remedy}")
    return value


def _entries(
    section: str, document: Mapping[str, Any], full_name: Callable[[str], str], read: Callable[[str, Any], Any]
) -> dict[str, Any]:
    with _at(section):
        if isinstance(tables := document.get(section, {}), list):
            raise ValueError(f'give each entry a heading with its name, as in [{section}."NAME"]')
        tables = _table(tables)
    entries = {}
    for written, table in tables.items():
        entry = entry_name(section, written[:800])
        with _at(entry):
            if (name := full_name(written)) in entries:
                raise ValueError(f"another entry also defines {name}: remove one of them")
        entries[name] = read(entry, table)
    return entries


def _policy(entry: str, table: Any, topic_keys: Collection[str] = ()) -> dict[str, Any]:
    with _at(entry):
        _table(table, (*topic_keys, *POLICY_KEYS))
    values = {}
    for key in filter(table.__contains__, POLICY_KEYS):
        with _at(f"{entry}.{key}"):
            if not topic_keys and not POLICY_KEYS[key].is_inherited:
                raise ValueError("this key is never inherited: set it on each topic")
            values[key] = read_value(key, table[key])
    return values


def _topic(entry: str, table: Any) -> TopicDefinition:
    policy = _policy(entry, table, TOPIC_KEYS)
    for key, most in (("shards", SHARDS_MAX), ("partitions", PARTITIONS_MAX)):
        if key in table and (type(table[key]) is not int or not 1 <= table[key] <= most):
            raise InvalidArgument(f"{entry}.{key}: must be a whole number from 1 to {most}, without quotes")
    if "shards" in table and "partitions" in table:
        raise InvalidArgument(f"{entry}.partitions: a topic has one shard for each partition: remove shards")
    if "partitions" in table and policy.get("auto") == "on":
        raise InvalidArgument(f"{entry}.auto: partitions never split or merge: remove auto, or use shards")
    if policy.get("cleanup", "delete") != "delete" and policy.get("offload_after", NEVER) != NEVER:
        raise InvalidArgument(f"{entry}.offload_after: a compacted topic is never offloaded: remove this key")
    subscriptions = _subscriptions(f"{entry}.subscriptions", table.get("subscriptions", {}))
    return TopicDefinition(table.get("shards"), table.get("partitions"), policy, subscriptions)


def _subscription_type(value: object) -> object:
    if value not in ("stream", "queue"):
        raise ValueError('must be "stream" or "queue"')
    return value


def _start(value: object) -> str:
    if value in ("unfinished", "earliest", "latest"):
        return str(value)
    if not isinstance(value, str | date) or (time := time_of(str(value))) is None:
        raise ValueError('must be "unfinished", "earliest", "latest" or a time such as "2030-01-31T12:00:00Z"')
    return time.isoformat()


def _where(value: Any) -> dict[str, list[str]]:
    return {name: list(values) for name, values in filter_of(value)}


SUBSCRIPTION_KEYS: Mapping[str, Callable[[Any], object]] = {
    "type": _subscription_type,
    "start": _start,
    "where": _where,
    **LIMIT_KEYS,
}
"""The keys of a subscription: arguments of `subscriptions.create`, and its limits. Their readers raise ValueError."""


def _subscriptions(place: str, tables: Any) -> dict[str, dict[str, Any]]:
    with _at(place):
        if isinstance(tables, list) and all(isinstance(name, str) for name in tables):
            tables = {name: {} for name in tables}
        if not isinstance(tables, Mapping):
            raise ValueError('use a list of names such as ["audit"], or subscriptions.audit = { type = "queue" }')
    found: dict[str, dict[str, Any]] = {}
    for name, table in tables.items():
        with _at(entry := f"{place}.{syntax.key_text(str(name)[:300])}"):
            found[checked_name("subscription", name)] = {}
            _table(table, SUBSCRIPTION_KEYS)
        for key, value in table.items():
            with _at(f"{entry}.{key}"):
                found[name][key] = SUBSCRIPTION_KEYS[key](value)
        check_limits(entry, table)
    return found


def _grants(tables: object) -> dict[GrantTarget, frozenset[str]]:
    if not isinstance(tables, list):
        raise InvalidArgument("grants: begin each grant with the heading [[grants]], in double brackets")
    grants: dict[GrantTarget, frozenset[str]] = {}
    for number, table in enumerate(tables, 1):
        with _at(f"grant {number}"):
            table = {"subscriptions": "*", **_table(table, GRANT_KEYS)}
            if missing := [key for key in GRANT_KEYS if key not in table]:
                raise ValueError(f"the key {missing[0]} is missing")
            target = GrantTarget(*(_grant_text(key, table[key]) for key in GrantTarget._fields))
            grants[target] = grants.get(target, frozenset()) | _actions(table["actions"])
    return grants


def _grant_text(key: str, value: object) -> str:
    """Normalizes a part of a grant as brokers do. They check its syntax in a dry run."""
    if not isinstance(value, str):
        raise ValueError(f"{key} must be one text in quotes: write a separate grant for each")
    if not value or not value.isprintable():
        raise ValueError(f"{key} is empty, or has an invisible character")
    if _SECRET.search(value):
        raise ValueError(f"{key} has the secret of a token, but {_NO_SECRETS}")
    return f"{DEFAULT_TENANT}/{DEFAULT_NAMESPACE}/{value}" if key == "topics" and "/" not in value else value


def _actions(value: object) -> frozenset[str]:
    actions = [action.strip() for action in value.split(",")] if isinstance(value, str) else value
    if not isinstance(actions, list) or not actions or not all(action in ACTIONS for action in actions):
        raise ValueError(f"actions must be a list of one or more of {', '.join(ACTIONS)}")
    return frozenset(actions)


def _kafka_acls(tables: object) -> tuple[KafkaAcl, ...]:
    if not isinstance(tables, list):
        raise InvalidArgument("kafka_acls: begin each ACL with the heading [[kafka_acls]], in double brackets")
    acls = []
    for number, table in enumerate(tables, 1):
        with _at(f"Kafka ACL {number}"):
            table = {"prefixed": False, "namespace": f"{DEFAULT_TENANT}/{DEFAULT_NAMESPACE}", **_table(table, ACL_KEYS)}
            for key in ACL_KEYS:
                kind, expected = (bool, "true or false") if key == "prefixed" else (str, "one text in quotes")
                if not isinstance(table.get(key), kind):
                    raise ValueError(f"{key} must be {expected}" if key in table else f"the key {key} is missing")
            _grant_text("principal", table["principal"])
            acls.append(KafkaAcl(**table))
            check_acl(acls[-1])
    return tuple(dict.fromkeys(acls))


# --- writing ---


def _written(policy: Values) -> dict[str, Any]:
    return {key: written_value(key, value) for key, value in policy.items()}


def _written_topic(topic: TopicDefinition) -> dict[str, Any]:
    layout = {key: count for key, count in (("shards", topic.shards), ("partitions", topic.partitions)) if count}
    subscriptions = {name: dict(keys) for name, keys in topic.subscriptions.items()}
    return layout | _written(topic.policy) | ({"subscriptions": subscriptions} if subscriptions else {})


def _written_grant(target: GrantTarget, actions: Collection[str]) -> dict[str, Any]:
    grant = {"principal": target.principal, "actions": ordered(actions), "topics": target.topics}
    return grant if target.subscriptions == "*" else grant | {"subscriptions": target.subscriptions}
