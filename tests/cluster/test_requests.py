"""Requests get their own replies while brokers and workers are killed, and in forked processes.

make cluster-test ONLY=tests/cluster/test_requests.py
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster.harness import Cluster, Process, until

pytestmark = pytest.mark.long

WORKER = """
import os, sys, time
from magnetar.client.app import shared

servers, topic, step = sys.argv[1:]

def handle(message):
    if step != "hang":
        message.reply(message.payload.upper())
    os.write(1, message.payload + b"\\n")
    if step != "finish":
        time.sleep(600)

client = shared(servers, timeout=90)
client.run({client.queue_consumer(topic, subscription="workers"): handle})
"""

FORKING = """
import os, sys
from magnetar.client.app import shared

client = shared(sys.argv[1], timeout=90)
assert client.request("forks", b"parent") == b"PARENT"
for number in range(3):
    if not (child := os.fork()):
        os._exit(client.request("forks", b"child%d" % number) != b"CHILD%d" % number)
    assert os.waitpid(child, 0)[1] == 0
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), brokers=2) as cluster:
        yield cluster


@pytest.fixture
def start_worker(cluster, tmp_path):
    workers = []

    def start(topic, step):
        workers.append(worker := Process(f"worker{len(workers)}", tmp_path))
        worker.start([sys.executable, "-c", WORKER, cluster.servers, topic, step])
        return worker

    yield start
    for worker in workers:
        worker.kill()


def reply_topics(client, topic):
    return [name for name in client.admin.topics.list() if f"/{topic}.replies-" in name]


def test_requests_survive_killed_workers_and_brokers(cluster, start_worker):
    with cluster.connect(120) as client, ThreadPoolExecutor(8) as pool:
        worker = start_worker("jobs", "hang")
        waiting = pool.submit(client.request, "jobs", b"first")
        until("the job runs", worker.first_line)
        [replies] = reply_topics(client, "jobs")
        worker.kill()
        cluster.kill(owner := cluster.owner(client, replies))
        worker = start_worker("jobs", "reply and hang")
        assert waiting.result() == b"FIRST"
        worker.kill()
        cluster.restart(owner)

        worker = start_worker("jobs", "finish")
        words = [b"word%d" % number for number in range(600)]
        calls = [pool.submit(client.request, "jobs", word) for word in words]
        for done, topic in ((50, "jobs"), (300, replies)):
            calls[done].result()
            cluster.kill(owner := cluster.owner(client, topic))
            cluster.restart(owner)
        assert [call.result() for call in calls] == [word.upper() for word in words]
        assert "first" in worker.lines(), "the job that had replied did not run again"


def test_forks_and_deployments_share_one_reply_topic(cluster, start_worker):
    start_worker("forks", "finish")
    for _ in range(2):
        subprocess.run([sys.executable, "-c", FORKING, cluster.servers], check=True, timeout=120)
    with cluster.connect() as client:
        [replies] = reply_topics(client, "forks")
        assert not client.admin.subscriptions.list(replies)
