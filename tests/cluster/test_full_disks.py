"""All bookies have full disks, so nothing can be stored: clients wait, and go on by themselves when there is room."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import pytest
from cluster.disks import LEFT_BYTES, SETTINGS, filled, mounted
from cluster.harness import Cluster, until
from cluster.kafka_load import with_both_clients
from cluster.load import Judge, Load
from confluent_kafka import KafkaError, Message, Producer

from magnetar.client.sync import Client

FULL_S = 15.0
"""Longer than a Kafka client waits for an answer."""
ANSWERED = 4_000
RESPONSE_S = 60.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as stack:
        names = [f"bookie{number}" for number in range(3)]
        folders = {name: stack.enter_context(mounted(tmp_path_factory.mktemp(name))) / name for name in names}
        folder = tmp_path_factory.mktemp("cluster")
        yield stack.enter_context(Cluster(folder, settings=SETTINGS, folders=folders, kafka=True))


@contextmanager
def full_disks(cluster: Cluster) -> Iterator[None]:
    """Bookies take no messages from its begin on, and take them again at its end."""
    with ExitStack() as full:
        for bookie in cluster.bookies:
            full.enter_context(filled(cluster.data_dir(bookie).parent, LEFT_BYTES))
        until("all are read-only", lambda: read_only(cluster) == [1.0, 1.0, 1.0])
        yield
    until("all are writable again", lambda: read_only(cluster) == [0.0, 0.0, 0.0])


def read_only(cluster: Cluster) -> Sequence[float]:
    return [cluster.metric(bookie, "magnetar_bookie_read_only") for bookie in cluster.bookies]


@pytest.mark.long
@with_both_clients
def test_producers_wait_and_go_on_by_themselves(cluster: Cluster, load: Load, judge: Judge) -> None:
    load.run(2.0)
    with load.fault("all disks are full", redelivers=False):
        with full_disks(cluster):
            begin, end = load.run(FULL_S)
        load.run_until_answered(ANSWERED)
    judge(load)
    assert load.history.longest_pause(begin, end) > FULL_S / 3, "something was stored on full disks"


@pytest.mark.long
def test_a_kafka_client_that_does_not_wait_learns_that_too_few_bookies_store_its_message(
    cluster: Cluster, client: Client
) -> None:
    cluster.heal()
    client.admin.topics.create("impatient", partitions=1)
    producer = Producer({"bootstrap.servers": cluster.kafka_servers, "retries": 0})
    errors: list[KafkaError | None] = []

    def publish() -> int | None:
        def reported(error: KafkaError | None, _message: Message) -> None:
            errors.append(error)

        producer.produce("impatient", b"x", partition=0, on_delivery=reported)
        assert producer.flush(RESPONSE_S) == 0
        return None if errors[-1] is None else errors[-1].code()

    assert publish() is None
    with full_disks(cluster):
        refused = {publish(), publish()}
    assert refused <= {KafkaError.NOT_ENOUGH_REPLICAS, KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND}
    until("it publishes again", lambda: publish() is None)
