"""Pulsar's Java clients administer topics, look them up and use schemas through the HTTP routes."""

import re
from pathlib import Path

import fetching
import pytest

from magnetar.client.testing import StandaloneServer
from testing.programs import run

JARS = ("org.apache.pulsar:pulsar-client-admin:4.2.4", "org.slf4j:slf4j-simple:2.0.17")
PROGRAM = Path(__file__).with_name("programs") / "Administer.java"
RUN_S = 240
QUICK_JVM = "-XX:TieredStopAtLevel=1"

T = "persistent://a:b/n/orders"
SCRIPT = [
    ("admin brokers healthcheck", "ok"),
    ("admin namespaces policies public/default", "replication_clusters"),
    ("admin tenants create a:b", ""),
    ("admin tenants get a:b", "allowedClusters"),
    ("admin namespaces create a:b/n", ""),
    ("admin namespaces list a:b", "a:b/n"),
    ("admin namespaces set-retention a:b/n --size 10M --time 2h", ""),
    ("admin namespaces set-backlog-quota a:b/n --limit 2G --policy producer_request_hold", ""),
    ("admin namespaces set-auto-topic-creation a:b/n --enable --type non-partitioned", ""),
    ("admin namespaces set-is-allow-auto-update-schema a:b/n --enable", ""),
    ("admin namespaces policies a:b/n", '"retentionTimeInMinutes" : 120'),
    (f"admin topics create {T}", ""),
    ("admin topics create-partitioned-topic non-persistent://a:b/n/日本 -p 2", ""),
    ("admin topics list a:b/n", "non-persistent://a:b/n/日本-partition-1"),
    (f"admin topicPolicies set-message-ttl {T} -t 3600", ""),
    (f"admin topicPolicies get-message-ttl {T}", "3600"),
    (f"admin topicPolicies set-retention {T} --size 5M --time 7m", ""),
    (f"admin topicPolicies get-retention {T}", '"retentionSizeInMB" : 5'),
    (f"admin topicPolicies set-deduplication {T} --enable", ""),
    (f"admin topicPolicies get-deduplication {T}", "true"),
    (f"admin topicPolicies set-schema-compatibility-strategy {T} -s BACKWARD", ""),
    (f"admin topicPolicies get-backlog-quota {T} --applied", "2147483648"),
    (f"admin schemas upload {T} -f SCHEMA", ""),
    (f"admin schemas get {T}", "STRING"),
    (f"admin topics create-subscription {T} -s s+#0%", ""),
    (f"admin topics subscriptions {T}", re.escape("s+#0%")),
    (f"client produce {T} -m first,second,third -k key -p colour=red", ""),
    (f"admin topics skip {T} -s s+#0% -n 1", ""),
    (f"admin topics peek-messages {T} -s s+#0% -n 2", "colour.*red.*second.*third"),
    (f"admin topics last-message-id {T}", '"entryId" : 18'),
    (f"admin topics stats {T}", '"msgInCounter" : 3.*"msgBacklogNoDelayed" : 2.*"durable" : true'),
    (f"admin topics unload {T}", ""),
    (f"admin schemas delete {T}", ""),
    ("admin namespaces delete a:b/n --force", ""),
    ("admin tenants delete a:b", ""),
    ("admin tenants list", "public"),
]
"""Each command, with a pattern for what it prints."""


@pytest.mark.timeout(fetching.FETCH_S_MAX + RUN_S)
async def test_the_java_admin_client_understands_the_responses() -> None:
    jars = fetching.jars(*JARS)
    with StandaloneServer(pulsar=True) as server:
        assert await run("java", QUICK_JVM, "-cp", f"{jars}/*", PROGRAM, server.http_url, timeout_s=RUN_S) == "done\n"


@pytest.mark.timeout(fetching.FETCH_S_MAX + RUN_S)
async def test_pulsar_admin_runs_a_set_up_script(tmp_path: Path) -> None:
    """`pulsar-shell` runs the commands of `pulsar-admin` in one JVM. Its exit code does not show failures."""
    home = fetching.pulsar_tools()
    schema, script, settings = (tmp_path / name for name in ("schema", "script", "conf"))
    schema.write_text('{"type": "STRING", "schema": "", "properties": {}}')
    script.write_text("".join(f"{command.replace('SCHEMA', str(schema))}\n" for command, _ in SCRIPT))
    with StandaloneServer(pulsar=True) as server:
        settings.write_text(f"webServiceUrl={server.http_url}\nbrokerServiceUrl={server.pulsar_url}\n")
        options = f"{QUICK_JVM} -Duser.home={tmp_path} -Dfile.encoding=UTF-8"
        command = "sh", "-c", '"$0" --filename "$1" 2>&1', home / "bin/pulsar-shell", script
        output = await run(*command, timeout_s=RUN_S, PULSAR_CLIENT_CONF=str(settings), PULSAR_EXTRA_OPTS=options)
    output = re.sub(r".*\[\d+/\d+\] (?!Executing).*\n", "", output)  # It repeats all earlier commands.
    printed = re.split(r"^.*\[\d+/\d+\] Executing .*$", output, flags=re.MULTILINE)[1:]
    assert len(printed) == len(SCRIPT), output
    for (command, pattern), text in zip(SCRIPT, printed, strict=True):
        assert re.search(pattern, text, re.DOTALL), f"{command}\n{text}"
        assert not re.search("Reason:|Exception|Usage:|--help", text), f"{command}\n{text}"
