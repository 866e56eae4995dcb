"""The commands of docs/operations/grow.md turn a secure standalone server into a cluster, while its clients run."""

import json
import shlex
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta

import pytest
from cluster.harness import MAGNETAR, METADATA, Cluster, Process, backlog, until
from confluent_kafka import Consumer, TopicPartition
from docs.manual import ROOT, blocks_of

from magnetar.client import Schema
from magnetar.client.sync import EARLIEST, LATEST, connect
from magnetar.roles.certificates import issue_certificate
from testing import flights
from testing.ports import free_port

pytestmark = pytest.mark.together

COMMANDS = [line for block in blocks_of(ROOT / "docs/operations/grow.md") for line in block.text.splitlines()]
NEW = (1, 2, 3)
WAIT_S = 120
STEP = 500
SCHEMA = Schema.json('{"type": "object", "properties": {"gate": {"type": "integer"}}}')
TOTALS = "SELECT origin, count(*) AS flights, sum(distance) AS distance FROM flights GROUP BY origin"
CANCELLED = "SELECT day, origin, carrier, flight FROM flights WHERE dep_time IS NULL"
PIPELINE = f"""from magnetar.pipelines import Pipeline
pipeline = Pipeline("airports")
pipeline.sql("{TOTALS}", to="totals")
pipeline.sql("{CANCELLED}", to="cancelled")
"""


class Site:
    """The standalone server's machine, which has the number 0, and the new machines. Each is a folder."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.processes = folder, stack, {}
        self.ports = {number: (free_port(), free_port()) for number in (0, *NEW)}
        self.servers = ",".join(f"127.0.0.1:{port}" for port, _ in self.ports.values())
        self.ca, self.admin_token = folder / "ca.crt", folder / "admin.token"
        etcd = stack.enter_context(Cluster(folder / "etcd", metadata="etcd", bookies=0, brokers=0))
        self.metadata = f"etcd://{etcd.address(METADATA)}"

    def start(self, name, number, *arguments):
        machine = self.folder / f"machine{number}"
        machine.mkdir(exist_ok=True)
        process = self.processes.setdefault(name, Process(name, self.folder / "logs", ("env", "-C", str(machine))))
        process.start([MAGNETAR, *map(str, arguments)])
        self.stack.callback(process.kill)
        return process

    def start_standalone(self):
        port, kafka_port = self.ports[0]
        options = f"--secure --data-dir data --port {port} --kafka-port {kafka_port} --http-port 0 --output json"
        server = self.start("standalone", 0, "standalone", *options.split(), "--no-console", "--no-gateway")
        until("the server is ready", server.first_line)
        security = self.folder / "machine0/data/security"
        for file in (self.ca, self.admin_token):
            shutil.copy(security / file.name, file)
        for number in self.ports:
            self._configure(number, shutil.copytree(security, self.folder / "pki", dirs_exist_ok=True))

    def _configure(self, number, authority):
        machine, (port, kafka_port) = self.folder / f"machine{number}", self.ports[number]
        listeners = {"tls_listen": f"127.0.0.1:{port}", "kafka_listen": f"127.0.0.1:{kafka_port}"}
        for role, own in (("bookie", {"node": machine.name}), ("broker", listeners)):
            issue_certificate(authority, role, ["127.0.0.1"], 1, "standalone")
            settings = {
                "cluster": "standalone", "metadata": self.metadata, "internal_listen": f"127.0.0.1:{free_port()}",
                "http_listen": "127.0.0.1:0", "tls_dir": shutil.copytree(authority / role, machine / role), **own,
            }  # fmt: skip
            (machine / f"{role}.toml").write_text("".join(f'{key} = "{value}"\n' for key, value in settings.items()))

    def follow(self, line, number=0):
        """Runs a line of the page on a machine. A server is started and not awaited."""
        line = line.replace("etcd://etcd1:2379", self.metadata)
        _, *words = shlex.split(line.replace("bookie1", f"bookie{number}").replace("broker1", f"broker{number}"))
        if words[-1] == "&":
            self.start(f"{words[0]}{number}", number, *words[:-1], "--output", "json")
            return
        login = self.login(self.admin_token) if words[0] == "bookies" else ()
        subprocess.run([MAGNETAR, *words, *login], cwd=self.folder / f"machine{number}", check=True, timeout=WAIT_S)

    def login(self, token_file):
        return "--server", self.servers, "--ca", self.ca, "--token-file", token_file

    def connect(self, token):
        return connect(self.servers, ca=self.ca, token=token, timeout=WAIT_S)

    def kafka_group(self, number, token):
        settings = {
            "bootstrap.servers": f"127.0.0.1:{self.ports[number][1]}", "group.id": "billing",
            "security.protocol": "SASL_SSL", "ssl.ca.location": str(self.ca), "sasl.mechanism": "PLAIN",
            "sasl.username": "shop", "sasl.password": token,
        }  # fmt: skip
        return closing(Consumer(settings))


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        site.start_standalone()
        yield site
        for name, process in site.processes.items():
            print(f"--- {name}\n{process.tail()}")


def stored(client, topic):
    with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return list(reader)


def consume(consumer, count):
    """Returns the payloads by id. A message whose acknowledgement met the restart is delivered again."""
    found = {}
    with consumer:
        while len(found) < count:
            message = consumer.receive(WAIT_S)
            assert found.setdefault(message.id, message.payload) == message.payload
            consumer.ack(message)
    return found


def produce(client, payloads, keys, may_send):
    ids = []
    with client.producer("flights") as producer:
        for start in range(0, len(payloads), STEP):
            assert may_send.acquire(timeout=WAIT_S)
            ids += producer.send_many(payloads[start : start + STEP], keys[start : start + STEP])
    return ids


def store_the_rest(site, client, token):
    """Stores what no client touches during the move, and returns the id of a scheduled message."""
    client.admin.topics.create("payments", partitions=1)
    client.admin.subscriptions.create("payments", "audit", start=EARLIEST)
    with client.producer("payments") as producer:
        producer.send_many([b"%d" % number for number in range(10)])
        scheduled = producer.send(b"tomorrow", deliver_after=timedelta(days=1))
    consume(client.stream_consumer("payments", subscription="audit"), 4)
    with site.kafka_group(0, token) as group:
        group.commit(offsets=[TopicPartition("payments", 0, 7)], asynchronous=False)
    with client.producer("gates", schema=SCHEMA) as producer:
        producer.send({"gate": 12})
    return scheduled


def check_the_rest(site, client, token, scheduled):
    audit = consume(client.stream_consumer("payments", subscription="audit"), 6)
    assert list(audit.values()) == [b"%d" % number for number in range(4, 10)]
    with site.kafka_group(2, token) as group:
        assert group.committed([TopicPartition("payments", 0)], WAIT_S)[0].offset == 7
    with client.reader("gates", start=EARLIEST, stop=LATEST, schema=SCHEMA) as reader:
        assert [one.value for one in reader] == [{"gate": 12}]
    assert [one.payload for one in stored(client, "payments.later")] == [b"tomorrow"]
    with client.producer("payments") as producer:
        assert producer.cancel(scheduled)


def rows(connection, query):
    found = connection.sql(query)
    return sorted(json.dumps(dict(zip(found.columns, row, strict=True))) for row in found.fetchall())


def results(client, topic, *, is_table=False):
    messages = stored(client, topic)
    kept = {one.key: one for one in messages}.values() if is_table else messages
    return sorted(json.dumps(json.loads(one.payload)) for one in kept)


def test_everything_survives_the_loss_of_the_first_disk_and_of_another_one(site):
    move, first_bookie, bookie, broker, drain, decommission = COMMANDS
    with flights.files() as connection:
        payloads, keys = flights.messages(connection, "flights")
        totals, cancelled = rows(connection, TOTALS), rows(connection, CANCELLED)
    admin = site.stack.enter_context(site.connect(site.admin_token.read_text().strip())).admin
    admin.cluster.policy(retention="3650d")
    admin.rebalance.auto(delay=1)
    admin.topics.create("flights", shards=2)
    token = admin.access.tokens.create("shop", expires=timedelta(hours=1)).secret
    admin.access.grant("token:shop", "public/*/*", ["produce", "consume", "admin"])
    (site.folder / "shop.token").write_text(token)
    (site.folder / "airports.py").write_text(PIPELINE)
    client, may_send = site.stack.enter_context(site.connect(token)), threading.Semaphore(30)
    scheduled, schemas = store_the_rest(site, client, token), admin.schemas.list()
    with ThreadPoolExecutor(3) as threads:
        sent = threads.submit(produce, client, payloads, keys, may_send)
        consumers = [
            threads.submit(consume, subscribe("flights", subscription=name, start=EARLIEST), len(payloads))
            for name, subscribe in (("board", client.stream_consumer), ("crews", client.queue_consumer))
        ]
        pipeline = site.start("pipeline", 1, "run", "../airports.py", *site.login("../shop.token"))
        until("the pipeline has results", lambda: "totals" in str(admin.topics.list()) and stored(client, "totals"))
        assert site.processes["standalone"].terminate() == 0
        may_send.release(10)
        site.follow(move)
        site.follow(first_bookie)
        for number in NEW:
            site.follow(bookie, number)
            site.follow(broker, number)
        for number in NEW:
            until("the new bookies are ready", site.processes[f"bookie{number}"].first_line)
        may_send.release(100)
        site.follow(drain)
        assert admin.cluster.health().below_policy.ledgers == 0
        assert site.processes["bookie0"].terminate() == 0
        site.follow(decommission)
        expected = dict(zip(sent.result(), payloads, strict=True))
        assert [one.result() == expected for one in consumers] == [True, True]
    until("the pipeline has all flights", lambda: results(client, "totals", is_table=True) == totals)
    assert pipeline.terminate() == 0
    until("the cluster is healthy", lambda: admin.cluster.health().healthy)

    for number in NEW:  # Their caches must not hide a loss.
        assert site.processes[f"broker{number}"].terminate() == 0
    site.processes["bookie1"].kill()
    for number in (0, 1):
        shutil.rmtree(site.folder / f"machine{number}")
    site.follow(broker, 2)
    assert {one.id: one.payload for one in stored(client, "flights")} == expected
    assert backlog(client, "flights", "board") == 0
    check_the_rest(site, client, token, scheduled)
    assert admin.schemas.list() == schemas != []
    with client.producer("flights") as producer:
        producer.send(payloads[0], key=keys[0])
    assert site.start("next run", 2, "run", "../airports.py", "--no-wait", *site.login("../shop.token")).wait() == 0
    with flights.files() as connection:
        connection.execute("INSERT INTO flights FROM flights LIMIT 1")
        assert results(client, "totals", is_table=True) == rows(connection, TOTALS)
    assert results(client, "cancelled") == cancelled
