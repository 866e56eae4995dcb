"""Clients that reach only a load balancer lose and repeat nothing while relaying brokers and owners are killed."""

from contextlib import ExitStack

import pytest
from cluster.balanced import OUTSIDE, balanced_cluster
from cluster.harness import TAKEOVER_S, until
from cluster.load import Load

MORE = 1000


class OutsideLoad(Load):
    def _launch(self, name, command):
        super()._launch(name, [*self.cluster.outside, *command])


@pytest.fixture
def cluster(tmp_path_factory):
    with balanced_cluster(tmp_path_factory.mktemp("cluster"), brokers=3) as cluster, ExitStack() as cluster.firewall:
        cluster.firewall.enter_context(cluster.network.cut(OUTSIDE, cluster.brokers))
        yield cluster


@pytest.fixture
def kind_of_load():
    return OutsideLoad


@pytest.fixture
def load_options():
    return {"per_s": 300}


@pytest.mark.long
def test_relays_and_owners_are_killed_behind_a_balancer(cluster, load, client, judge):
    def relayed_owners():
        owners = {shard.owner for shard in client.admin.topics.describe(load.topic).shards}
        return sorted(owners - {None, *cluster.relaying()})

    for role, find in ("owner", relayed_owners), ("relay", cluster.relaying):
        victim = until(f"there is a broker in the role of the {role}", find)[0]
        with load.fault(f"SIGKILL the {role} {victim}", redelivers=True):
            cluster.kill(victim)
            load.run(TAKEOVER_S)
            load.run_until_answered(MORE)
            cluster.restart(victim)
            load.run_until_answered(MORE)
    assert cluster.relaying()
    with load.fault("the brokers become reachable", redelivers=False):
        cluster.firewall.close()
        until("the clients connect directly", lambda: not cluster.relaying())
        load.run_until_answered(MORE)
    judge(load)
