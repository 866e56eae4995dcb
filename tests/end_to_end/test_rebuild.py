"""`magnetar cluster restore --from-bookies`, with real processes."""

import json
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from magnetar.cli.verbs import run_command_line
from magnetar.client.sync import EARLIEST, LATEST, connect
from testing.forked_server import ForkedServer
from testing.role_processes import BOOKIES, COMMAND_S, Cluster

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
