"""Apache Kafka and Magnetar get the same generated ACLs, and must list them alike and refuse the same requests.

The only exceptions are those in the manual's list of differences. SEEDS and FIRST choose the sets of ACLs.
"""

import asyncio
import os
from collections import Counter
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import product
from random import Random

import pytest
import servers

from magnetar.kafka.protocol.apis import ApiKey
from testing.kafka_acls import (
    ALL,
    ALTER,
    ALTER_CONFIGS,
    ANY,
    CLUSTER,
    CREATE,
    DELETE,
    DESCRIBE,
    DESCRIBE_CONFIGS,
    GROUP,
    IDEMPOTENT_WRITE,
    LITERAL,
    MATCH,
    ON_CLUSTER,
    PREFIXED,
    READ,
    TOPIC,
    TRANSACTION,
    WRITE,
    AclClient,
    acl,
    group_requests,
    selecting,
    topic_requests,
    transaction_requests,
)
from testing.secured_kafka import broker, ca

__all__ = ["broker", "ca"]

FIRST, SEEDS = int(os.environ.get("FIRST") or 0), int(os.environ.get("SEEDS") or 10)
USERS = [f"u{number}" for number in range(4 * FIRST, 4 * (FIRST + SEEDS))]
NAMES = "a", "ab", "abc", "b"
PATTERNS = [("*", LITERAL), *product(NAMES, (LITERAL, PREFIXED))]
OPERATIONS = ALL, READ, READ, WRITE, WRITE, CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS
CLUSTER_REQUESTS = {
    ApiKey.DESCRIBE_ACLS: selecting(principal_filter="User:nobody"),
    ApiKey.DELETE_ACLS: {"filters": [selecting(principal_filter="User:nobody")]},
    ApiKey.DESCRIBE_CLIENT_QUOTAS: {"components": [], "strict": False},
    ApiKey.ALTER_CLIENT_QUOTAS: {"entries": [{"entity": [], "ops": []}], "validate_only": True},
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: {"users": []},
    ApiKey.INIT_PRODUCER_ID: {"transactional_id": None, "transaction_timeout_ms": 1},
    ApiKey.FIND_COORDINATOR: {"key": "a"},
    ApiKey.DESCRIBE_LOG_DIRS: {"topics": []},
    ApiKey.LIST_PARTITION_REASSIGNMENTS: {"topics": []},
}
UNCHECKED = {"INIT_PRODUCER_ID", "FIND_COORDINATOR", "DESCRIBE_LOG_DIRS", "LIST_PARTITION_REASSIGNMENTS"}


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    users = " ".join(f'user_{name}="secret"' for name in ("root", *USERS))
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required username="root" password="secret"'
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:root;User:ANONYMOUS",
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.plaintext.plain.sasl.jaas.config": f"{login} {users};",
    }
    with servers.kafka(tmp_path_factory.mktemp("kafka"), fsync=False, nodes=1, settings=settings) as address:
        yield address


def generated(user):
    random, acls = Random(user), []
    for kind in random.choices((TOPIC, GROUP, TRANSACTION), (2, 1, 1), k=random.randint(1, 12)):
        name, pattern = random.choice(PATTERNS)
        resource = {"resource_type": kind, "resource_name": name, "resource_pattern_type": pattern}
        acls.append(acl(**resource, operation=random.choice(OPERATIONS)))
    if random.random() < 0.3:
        operation = random.choice((ALL, CREATE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE))
        acls.append(acl(**ON_CLUSTER, operation=operation))
    return [one | {"principal": f"User:{user}"} for one in acls]


async def listed(client, **chosen):
    return sorted(
        (one["resource_type"], one["resource_name"], one["pattern_type"], entry["principal"], entry["operation"])
        for one in (await client.ask(ApiKey.DESCRIBE_ACLS, **selecting(**chosen)))["resources"]
        for entry in one["acls"]
        if entry["principal"] != "User:root"
    )


async def until_listed_alike(theirs, ours, **chosen):
    expected = await listed(ours, **chosen)
    async with asyncio.timeout(60):
        while await listed(theirs, **chosen) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@asynccontextmanager
async def created(root, topic):
    requests = topic_requests(topic)
    response = await root.ask(ApiKey.CREATE_TOPICS, **requests[ApiKey.CREATE_TOPICS] | {"validate_only": False})
    assert not response["topics"][0]["error_code"]
    yield
    await root.ask(ApiKey.DELETE_TOPICS, **requests[ApiKey.DELETE_TOPICS])


def is_listed_difference(acls, kind, api, of_kafka):
    """Returns whether the manual lists the difference. `of_kafka` has the APIs that Kafka allows on this resource."""
    has = {(one["resource_type"], one["operation"]) for one in acls}
    is_operator, is_viewer = (CLUSTER, ALL) in has, (CLUSTER, DESCRIBE) in has
    if api in of_kafka:
        if kind == TOPIC:
            return is_operator and api in ("CREATE_TOPICS", "DELETE_TOPICS", "OFFSET_FOR_LEADER_EPOCH")
        return is_viewer and api == "DESCRIBE_ACLS"
    if kind == TOPIC:
        if api == "ALTER_PARTITION_REASSIGNMENTS":
            return (TOPIC, ALL) in has and {"FETCH", "PRODUCE", "ALTER_CONFIGS"} <= of_kafka
        return api in ("DESCRIBE_CONFIGS", "DESCRIBE_PRODUCERS") and bool({"FETCH", "PRODUCE"} & of_kafka)
    if kind == CLUSTER:
        manages_acls = api.endswith("_ACLS") and (TOPIC, ALL) in has
        return api in UNCHECKED or manages_acls or (is_viewer and api == "DESCRIBE_CLIENT_QUOTAS")
    if kind == TRANSACTION and (is_operator or (is_viewer and api == "DESCRIBE_TRANSACTIONS")):
        return True
    is_restricted = any(one["resource_type"] in (GROUP, TRANSACTION) for one in acls)
    return not is_restricted and bool({(TOPIC, READ), (TOPIC, WRITE), (TOPIC, ALL)} & has)


async def unlisted_differences(theirs, ours, acls, existing, random, counts):
    probes, found = [(CLUSTER, "", CLUSTER_REQUESTS)], []
    for name in NAMES:
        group, topic = random.choices(NAMES, k=2)
        on_topic = topic_requests(name)
        if name != existing:  # Kafka checks this permission only if the topic exists.
            del on_topic[ApiKey.DELETE_TOPICS]
        probes.append((TOPIC, name, on_topic))
        probes.append((GROUP, (name, topic), group_requests(name, topic)))
        probes.append((TRANSACTION, (name, group, topic), transaction_requests(name, group, topic)))
    for kind, names, requests in probes:
        expected, allowed = await asyncio.gather(theirs.allowed(requests), ours.allowed(requests))
        counts.update(decisions=len(requests), allowed=len(expected), different=len(expected ^ allowed))
        found += [
            (acls[0]["principal"], kind, names, api, "refused" if api in expected else "allowed")
            for api in sorted(expected ^ allowed)
            if not is_listed_difference(acls, kind, api, expected)
        ]
    return found


async def test_generated_acls_allow_the_same_requests(kafka, bootstrap, native):
    access, found, counts = native.admin.access, [], Counter()
    tokens = {name: (await access.tokens.create(name, expires=timedelta(hours=9))).secret for name in ("root", *USERS)}
    await access.grant("token:root", "*/*/*", ["operate", "admin"])
    await access.mode("enforce")
    async with AclClient(kafka) as their_root, AclClient(bootstrap) as our_root:
        await their_root.log_in("secret", "root")
        await our_root.log_in(tokens["root"])
        for root, key_type in product((their_root, our_root), (0, 1)):
            while (await root.ask(ApiKey.FIND_COORDINATOR, key="a", key_type=key_type))["error_code"]:  # noqa: ASYNC110
                await asyncio.sleep(1)
        for user in USERS:
            acls, random, own = generated(user), Random(user), {"principal_filter": f"User:{user}"}
            assert await their_root.create(*acls) == await our_root.create(*acls) == [0] * len(acls)
            async with AclClient(kafka) as theirs, AclClient(bootstrap) as ours:
                await theirs.log_in("secret", user)
                await ours.log_in(tokens[user])
                for _ in range(2):
                    await until_listed_alike(their_root, our_root, **own)
                    existing = random.choice(NAMES)
                    async with created(their_root, existing), created(our_root, existing):
                        found += await unlisted_differences(theirs, ours, acls, existing, random, counts)
                    chosen = {
                        "resource_name_filter": random.choice(NAMES),
                        "pattern_type_filter": random.choice((ANY, MATCH, MATCH, LITERAL, PREFIXED)),
                    }
                    assert await their_root.delete(**own, **chosen) == await our_root.delete(**own, **chosen)
    print(counts, *found, sep="\n")
    assert not found
