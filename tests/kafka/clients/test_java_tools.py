"""Kafka's console tools, with the Java client of the same release."""

import fetching

from testing.programs import run

PACKAGES = ("org.apache.kafka:kafka-tools:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
VALUES = [str(number) for number in range(200)]


async def tool(name: str, bootstrap: str, *arguments: str, stdin: str = "") -> str:
    classes = f"{fetching.jars(*PACKAGES)}/*"
    command = ("java", "-Xmx256m", "-cp", classes, f"org.apache.kafka.tools.{name}", "--bootstrap-server", bootstrap)
    return await run(*command, *arguments, stdin=stdin)


async def test_topics_are_created_described_and_deleted(bootstrap, topic):
    made = ("--create", "--topic", topic, "--partitions", "4", "--config", "retention.ms=3600000")
    await tool("TopicCommand", bootstrap, *made)
    described = await tool("TopicCommand", bootstrap, "--describe", "--topic", topic)
    assert "PartitionCount: 4" in described
    assert "retention.ms=3600000" in described
    await tool("TopicCommand", bootstrap, "--alter", "--topic", topic, "--partitions", "100")
    assert "PartitionCount: 100" in await tool("TopicCommand", bootstrap, "--describe", "--topic", topic)
    await tool("TopicCommand", bootstrap, "--delete", "--topic", topic)
    assert topic not in (await tool("TopicCommand", bootstrap, "--list")).split()


async def test_a_group_reads_everything_and_has_no_lag(bootstrap, topic):
    await tool("ConsoleProducer", bootstrap, "--topic", topic, stdin="\n".join(VALUES))
    group = ("--topic", topic, "--group", topic, "--from-beginning", "--max-messages", str(len(VALUES)))
    assert (await tool("consumer.ConsoleConsumer", bootstrap, *group)).split() == VALUES
    assert f"{topic}:0:200" in await tool("GetOffsetShell", bootstrap, "--topic", topic)
    assert f"{topic}:0:" in await tool("GetOffsetShell", bootstrap, "--topic", topic, "--time", "max-timestamp")
    described = await tool("consumer.group.ConsumerGroupCommand", bootstrap, "--describe", "--group", topic)
    (line,) = (line for line in described.splitlines() if line.startswith(topic))
    assert line.split()[:6] == [topic, topic, "0", "200", "200", "0"]


async def test_offsets_of_a_group_are_reset_and_settings_changed(bootstrap, topic):
    await tool("ConsoleProducer", bootstrap, "--topic", topic, stdin="\n".join(VALUES))
    group = ("--group", topic, "--topic", topic)
    reset = ("--reset-offsets", "--to-offset", "150", "--execute")
    assert (await tool("consumer.group.ConsumerGroupCommand", bootstrap, *group, *reset)).split()[-2:] == ["0", "150"]
    described = await tool("consumer.group.ConsumerGroupCommand", bootstrap, "--describe", "--group", topic)
    assert [topic, topic, "0", "150", "200", "50"] in [line.split()[:6] for line in described.splitlines()]
    await tool("ConfigCommand", bootstrap, "--alter", "--topic", topic, "--add-config", "retention.ms=3600000")
    assert "retention.ms=3600000" in await tool("ConfigCommand", bootstrap, "--describe", "--topic", topic)


async def test_acls_are_added_listed_and_removed(bootstrap, topic, native):
    await native.admin.access.mode("observe")
    acl = ("--topic", topic, "--allow-principal", "User:ann", "--producer", "--transactional-id", "t", "--idempotent")
    acl += ("--consumer", "--group", "g")
    await tool("AclCommand", bootstrap, "--add", *acl)
    assert (await tool("AclCommand", bootstrap, "--list")).count("principal=User:ann, host=*") == 8
    await tool("AclCommand", bootstrap, "--remove", "--force", *acl)
    assert "User:ann" not in await tool("AclCommand", bootstrap, "--list")


async def test_the_quota_of_a_user_is_set_shown_and_removed(bootstrap):
    user = ("--entity-type", "users", "--entity-name", "ann")
    await tool("ConfigCommand", bootstrap, "--alter", *user, "--add-config", "producer_byte_rate=1000000")
    assert "producer_byte_rate=1000000" in await tool("ConfigCommand", bootstrap, "--describe", *user)
    await tool("ConfigCommand", bootstrap, "--alter", *user, "--delete-config", "producer_byte_rate")
    assert "ann" not in await tool("ConfigCommand", bootstrap, "--describe", "--entity-type", "users")


async def test_a_scram_user_is_created_logs_in_and_is_deleted(bootstrap, tmp_path):
    user, settings = ("--entity-type", "users", "--entity-name", "ann"), tmp_path / "ann.properties"
    passwords = "SCRAM-SHA-256=[iterations=8192,password=other],SCRAM-SHA-512=[password=secret]"
    await tool("ConfigCommand", bootstrap, "--alter", *user, "--add-config", passwords)
    login = 'org.apache.kafka.common.security.scram.ScramLoginModule required username="ann" password="secret";'
    settings.write_text(f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\nsasl.jaas.config={login}\n")
    described = await tool("ConfigCommand", bootstrap, "--describe", *user, "--command-config", str(settings))
    assert "SCRAM-SHA-256=iterations=8192, SCRAM-SHA-512=iterations=4096" in described
    await tool("ConfigCommand", bootstrap, "--alter", *user, "--delete-config", "SCRAM-SHA-256,SCRAM-SHA-512")
    assert "ann" not in await tool("ConfigCommand", bootstrap, "--describe", "--entity-type", "users")
