"""Writes MirrorMaker's settings, and shell scripts that prepare the new cluster with Kafka's own tools.

They refer to the client properties files instead of repeating their values.
"""

import json
import re
import shlex
import zlib
from collections.abc import Iterable, Iterator, Mapping

from magnetar.cli.framework.command import EXIT_ERROR, EXIT_SOMETHING_TO_DO, EXIT_UNHEALTHY, CommandFailed
from magnetar.cli.framework.differences import Severity
from magnetar.cli.framework.output import note, printable
from magnetar.cli.kafka.comparison import Comparison
from magnetar.cli.kafka.properties import Endpoint
from magnetar.cli.kafka.settings import AFTER_COPYING, carried_over, differing
from magnetar.cli.kafka.survey import INTERNAL_TOPICS, TEMPORARY_GROUPS, Survey, why_not_copied

BATCH_OVERHEAD_BYTES = 1 << 10
BUFFER_BYTES = 32 << 20
"""The default `buffer.memory` of Java's producer, which rejects a larger message."""


def mirror_maker(survey: Survey) -> Iterator[str]:
    """Yields the lines of the properties file for `connect-mirror-maker.sh`."""
    endpoints, topics = (survey.old.endpoint, survey.new.endpoint), _copied_topics(survey)
    is_selection = survey.topic_pattern is not None or survey.excluded_pattern is not None
    has_all = not is_selection and topics == survey.topic_names()
    settings = {
        "clusters": "old, new",
        **{f"{one.name}.bootstrap.servers": one.servers for one in endpoints},
        "old->new.enabled": "true",
        "topics": ".*" if has_all else _exactly(topics),
        "topics.exclude": INTERNAL_TOPICS.pattern,
        "groups": ".*" if survey.group_pattern is None else _exactly(survey.group_names()),
        "groups.exclude": TEMPORARY_GROUPS.pattern,
        "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
        "old.consumer.isolation.level": "read_committed",
        "new.producer.max.request.size": str(survey.new.message_bytes_max + BATCH_OVERHEAD_BYTES),
        "new.producer.buffer.memory": str(max(BUFFER_BYTES, 2 * survey.new.message_bytes_max)),
        "new.producer.enable.idempotence": "true",
        "new.producer.compression.type": "zstd",  # MirrorMaker decompresses what it reads.
        "config.properties.exclude": ", ".join((*AFTER_COPYING, ".*throttled.replicas", "confluent.*")),
        "sync.topic.configs.enabled": "false",  # It would reset the settings that the old topics inherit.
        "sync.topic.acls.enabled": "false",
        "sync.group.offsets.enabled": "true",
        "offset-syncs.topic.location": "target",
        "emit.heartbeats.enabled": "false",
    }
    if is_selection:
        # MirrorMaker stores its settings in the new cluster, and would first copy the topics of the previous selection.
        # Its offsets stay shared, so that a wider selection copies nothing twice.
        text = ".*" if survey.topic_pattern is None else survey.topic_pattern.pattern
        text += "" if survey.excluded_pattern is None else f" without {survey.excluded_pattern.pattern}"
        selection = f"mm2-{zlib.crc32(text.encode()):08x}"
        settings["new.group.id"] = selection
        settings |= {f"new.{kind}.storage.topic": f"{selection}-{kind}.internal" for kind in ("config", "status")}
    for one in endpoints:
        if {"sasl.username", "ssl.ca.location", "ssl.key.location"} & set(one.given):
            raise CommandFailed(
                f"MirrorMaker cannot use librdkafka's properties: give --{one.name}-config a file for Java"
            )
        if one.given:
            settings["config.providers"] = "file"
            settings["config.providers.file.class"] = "org.apache.kafka.common.config.provider.FileConfigProvider"
            settings |= {f"{one.name}.{name}": f"${{file:{one.file}:{name}}}" for name in one.given}
    for name, value in settings.items():
        yield f"{name} = {json.dumps(value)[1:-1]}"  # A properties file has the same escapes.


def create_topics(survey: Survey) -> Iterator[str]:
    """Yields a script that creates the new topics, or corrects the settings of those that exist."""
    new, limit = survey.new, survey.new.message_bytes_max
    yield "set -e"
    for old in map(survey.old.topic, _copied_topics(survey)):
        exists = old.name in new.partitions
        wanted = differing(old, new.topic(old.name), limit) if exists else carried_over(old, limit)
        settings = {name: value for name, value in wanted.items() if name not in AFTER_COPYING}
        if not exists:
            options = [word for name, value in settings.items() for word in ("--config", f"{name}={value}")]
            yield _tool(
                "topics", new.endpoint, "--create", "--topic", old.name, "--partitions", old.partitions, *options
            )
        elif settings:
            yield _alter(new.endpoint, old.name, settings)


def switch(survey: Survey) -> Iterator[str]:
    """Yields a script that sets the remaining settings and the exact offsets of the groups.

    Raises CommandFailed unless all messages are copied, because the script would be incomplete or stop the copying.
    """
    comparison, new = Comparison(survey), survey.new.endpoint
    comparison.run()
    if (found := survey.incomplete) is not None:
        exit_code = {Severity.LAG: EXIT_SOMETHING_TO_DO, Severity.DIVERGENCE: EXIT_UNHEALTHY}.get(
            found.severity, EXIT_ERROR
        )
        cause = printable(f"{found.subject}: {found.detail}")
        raise CommandFailed(f"the copy is incomplete: compare without --print for details ({cause})", exit_code)
    yield "set -e"
    yield from (_alter(new, topic, settings) for topic, settings in comparison.settings.items() if settings)
    yield """offsets=$(mktemp); trap 'rm "$offsets"' EXIT"""
    for group, offsets in comparison.offsets.items():
        yield shlex.join(["printf", r"%s\n", *(",".join(map(str, row)) for row in offsets)]) + ' >"$offsets"'
        yield (
            _tool("consumer-groups", new, f"--group={group}", "--reset-offsets", "--execute")
            + ' --from-file "$offsets"'
        )


def _copied_topics(survey: Survey) -> list[str]:
    problems = {name: why_not_copied(name, survey.old.partitions[name]) for name in survey.topic_names()}
    for name, problem in problems.items():
        if problem:
            note(f"magnetar: leaving out {name}: {problem}")
    return [name for name, problem in problems.items() if not problem]


def _exactly(names: Iterable[str]) -> str:
    """Returns a list of Java patterns that match only these names."""
    return (
        ", ".join(re.sub(r"[^A-Za-z0-9_-]", lambda found: rf"\x{{{ord(found[0]):x}}}", name) for name in names) or "^$"
    )


def _alter(endpoint: Endpoint, topic: str, settings: Mapping[str, str]) -> str:
    values = ",".join(f"{name}=[{value}]" for name, value in settings.items())
    return _tool("configs", endpoint, "--alter", "--topic", topic, "--add-config", values)


def _tool(name: str, endpoint: Endpoint, *arguments: object) -> str:
    file = ("--command-config", endpoint.file) if endpoint.file else ()
    return shlex.join(map(str, (f"kafka-{name}.sh", "--bootstrap-server", endpoint.servers, *file, *arguments)))
