"""`magnetar cluster restore`, with real processes."""

import json
import re
import shutil
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest

from magnetar.cli.verbs import run_command_line
from magnetar.client import MessageTooLarge
from magnetar.client.sync import EARLIEST, LATEST, connect
from testing.forked_server import ForkedServer
from testing.role_processes import BOOKIES, COMMAND_S, Cluster, Role

PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}


def run(*arguments):
    with ForkedServer(arguments, **PIPES) as command:
        out, err = command.communicate(timeout=COMMAND_S)
    return command.returncode, out, err


def read(server):
    with connect(server) as client, client.reader("orders", start=EARLIEST, stop=LATEST) as reader:
        return [message.payload for message in reader]


def test_a_running_cluster_is_rebuilt_and_keeps_what_it_confirmed_without_a_store(tmp_path):
    with Cluster(tmp_path, brokers=1) as cluster:
        roles = cluster.roles
        with connect(cluster.servers) as client, client.producer("orders") as producer:
            producer.send(b"before")
            roles["metadata"].kill()
            producer.send(b"without a store")
        shutil.rmtree(tmp_path / "metadata")
        roles["metadata"].start()
        store = f"etcd://{roles['metadata'].wait_served()['address']}"
        roles["bookie2"].kill()
        roles["bookie2"].start()  # It waits for the rebuild, while the other servers are still running.
        bookie = roles["bookie0"].line["address"]
        code, out, err = run("cluster", "restore", "--from-bookies", bookie, "--metadata", store, "--output", "json")
        assert code == 0, err
        assert json.loads(out)["exact"]
        roles["bookie2"].wait_served()
        for name in (*BOOKIES[:2], "broker0"):
            assert roles[name].process.wait(COMMAND_S) == 1
            assert "is being restored: start this server again" in roles[name].errors.read_text()
            roles[name].kill()
            roles[name].start()
            roles[name].wait_served()
        cluster.run("produce", "orders", input=b"after\n")
        assert read(cluster.servers) == [b"before", b"without a store", b"after"]


def test_a_standalone_server_is_rebuilt_from_its_directory(tmp_path):
    command = ("standalone", "--data-dir", tmp_path, "--port", 0, "--http-port", 0, "--output", "json")
    with ForkedServer(command, **PIPES) as server:
        with connect(json.loads(server.stdout.readline())["server"]) as client, client.producer("orders") as producer:
            producer.send(b"kept")
        assert "stop it first" in run("cluster", "restore", "--from-bookies", tmp_path)[2]
        server.kill()
    for path in tmp_path.glob("metadata.sqlite*"):
        path.unlink()
    assert f"magnetar cluster restore --from-bookies {tmp_path}" in run(*command)[2]
    code, _, err = run("cluster", "restore", "--from-bookies", tmp_path)
    assert code == 0, err
    with ForkedServer(command, **PIPES) as server:
        try:
            assert read(json.loads(server.stdout.readline())["server"]) == [b"kept"]
        finally:
            server.kill()


def until_logged(role, words):
    deadline = time.monotonic() + COMMAND_S
    while words not in role.errors.read_text():
        assert time.monotonic() < deadline, role.errors.read_text()
        time.sleep(0.05)


def test_the_restore_of_a_file_keeps_later_messages_in_whatever_order_the_servers_start(tmp_path):
    with Cluster(tmp_path, brokers=1) as cluster:
        roles = cluster.roles
        store = "--metadata", f"etcd://{roles['metadata'].line['address']}"
        assert run("cluster", "backup", tmp_path / "file", *store)[0] == 0
        with connect(cluster.servers) as client, client.producer("orders") as producer:
            producer.send(b"later")
        for role in roles.values():
            role.kill()
        shutil.rmtree(tmp_path / "metadata")
        roles["metadata"].start()
        roles["metadata"].wait_served()
        code, _, err = run("cluster", "restore", tmp_path / "file", *store)
        assert (code, "--from-bookies" in err, "--accept-loss" in err, "warning" in err) == (0, True, True, False), err
        roles["broker0"].start()
        until_logged(roles["broker0"], "start all bookies")
        roles["bookie0"].start()
        until_logged(roles["bookie0"], "bookie1, bookie2")
        roles["bookie1"].start()
        roles["bookie2"].start()
        roles["broker0"].wait_served()
        assert read(cluster.servers) == [b"later"]


def test_servers_that_start_too_early_wait_for_the_standalone_server_and_take_over_its_settings(tmp_path):
    data, settings = tmp_path / "data", ("--set=max_message_bytes=2048", "--set=cache_bytes=33554432")
    command = ("standalone", "--data-dir", data, "--port", 0, "--http-port", 0, "--output", "json", *settings)
    with ForkedServer(command, **PIPES) as server:
        with connect(json.loads(server.stdout.readline())["server"]) as client, client.producer("orders") as producer:
            producer.send(b"kept")
        server.terminate()
    with ExitStack() as stack:

        def start(name, role, *settings):
            arguments = [role, "--output=json", "--set=listen=127.0.0.1:0", *(f"--set={one}" for one in settings)]
            started = Role(name, arguments, tmp_path / f"{name}.errors")
            started.start()
            stack.callback(started.kill)
            return started

        url = f"etcd://{start('metadata', 'metadata', f'data_dir={tmp_path}/metadata').wait_served()['address']}"
        joining = f"metadata={url}", "cluster=standalone"
        bookie = start("bookie1", "bookie", *joining, "id=bookie1", f"data_dir={tmp_path}/bookie1")
        broker = start("broker1", "broker", *joining, "id=broker1", "ensemble_size=2", "write_quorum=2")
        for role in (bookie, broker):
            until_logged(role, "has not been moved to this store yet")
        code, _, err = run("cluster", "restore", "--from-bookies", data, "--metadata", url)
        assert code == 0, err
        assert re.search("have their own: max_message_bytes=2048\n.*need: cache_bytes=33554432\n", err)
        start("bookie0", "bookie", *joining, "id=bookie0", f"data_dir={data}/bookie0")
        address = broker.wait_served()["address"]
        assert read(address) == [b"kept"]
        with connect(address) as client, client.producer("orders", compression="none") as producer:
            producer.send(b"new")
            with pytest.raises(MessageTooLarge):
                producer.send(bytes(1 << 20))


def test_a_standalone_server_moves_to_another_store_once_its_archives_have_moved(tmp_path):
    data = tmp_path / "data"
    command = ("standalone", "--data-dir", data, "--port", 0, "--http-port", 0, "--output", "json")

    @contextmanager
    def standalone():
        with ForkedServer(command, **PIPES) as server:
            try:
                with connect(json.loads(server.stdout.readline())["server"]) as client:
                    yield client.admin
            finally:
                server.terminate()

    with standalone() as admin:
        admin.topics.create("orders")
        admin.topics.policy("orders", offload_after=0)
    settings = "--set=listen=127.0.0.1:0", f"--set=data_dir={tmp_path / 'metadata'}"
    with ForkedServer(["metadata", *settings, "--output", "json"], **PIPES) as store:
        try:
            url = f"etcd://{json.loads(store.stdout.readline())['address']}"
            move = "cluster", "restore", "--from-bookies", data, "--metadata", url
            assert "cannot read the archives" in run(*move)[2]
            with standalone() as admin:
                admin.tier.pause()
                admin.tier.set(shutil.copytree(data / "tier", tmp_path / "shared").as_uri())
            assert run(*move, "--dry-run")[0] == 0
            assert (data / "metadata.sqlite").exists()
            code, _, err = run(*move)
            assert (code, "cluster=standalone" in err, "tier resume" in err) == (0, True, True), err
            assert "already contains a cluster" in run(*move)[2]
        finally:
            store.kill()
    assert "has moved to a cluster's store" in run(*command)[2]
    assert run(*move[:4])[0] == 0  # No other bookie has joined, so the server can go back.
    with standalone() as admin:
        assert admin.topics.describe("orders")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "either a backup FILE or --from-bookies"),
        (["file", "--from-bookies", "a:1"], "either a backup FILE or --from-bookies"),
        (["file", "--at", "2026-01-01"], "need --from-bookies"),
        (["--from-bookies", "a:1", "--joined", "b"], "need no --joined"),
        (["--from-bookies", "nowhere"], "needs HOST:PORT"),
        (["--from-bookies", "127.0.0.1:1", "--at", "noon"], "--at needs a time in the past"),
    ],
)
def test_contradictory_options_are_usage_errors(arguments, words, capsys):
    assert run_command_line(["cluster", "restore", *arguments]) == 2
    assert words in capsys.readouterr().err
