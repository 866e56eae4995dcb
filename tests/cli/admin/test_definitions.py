"""`magnetar apply`, `magnetar export` and `topics create --if-not-exists`, against a real standalone server."""

import json
import os
import pty

import pytest

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def cluster(magnetar, tmp_path_factory):
    folder = tmp_path_factory.mktemp("standalone")
    server = magnetar.start("standalone", "--data-dir", folder, "--port", 0, "--http-port", 0, "--output", "json")
    try:
        yield type(magnetar)(json.loads(server.process.stdout.readline())["server"])
    finally:
        server.end()


def test_a_dry_run_has_an_exit_code_and_an_export_can_be_piped_back(cluster, tmp_path):
    (file := tmp_path / "a.toml").write_text('[topics."a/b/c"]\nttl = "1h"')
    ran = cluster.call("apply", file, "--dry-run", "--output", "json")
    assert (ran.code, [one["after"] for one in json.loads(ran.out)["changes"]]) == (3, [{"shards": 1, "ttl": "1h"}])
    assert cluster.call("export", "a").is_refused(1, "nothing is defined in a")
    assert cluster.call("apply", file).err == "made 1 change\n"
    assert cluster.call("export", "a").out == '[topics."a/b/c"]\nshards = 1\nttl = "1h"\n'
    exported = cluster.call("export", "--output", "json").out
    ran = cluster.run("apply", "-", "--dry-run", input=exported.encode())
    assert (ran.code, ran.out, ran.err) == (0, "", "nothing to change\n")


def test_an_invalid_file_is_reported_without_a_cluster(magnetar, refusing_address, tmp_path):
    (file := tmp_path / "a.toml").write_text("[topics.a]\nttl = 5")
    assert magnetar.call("apply", file, "-s", refusing_address).is_refused(2, 'a.toml: topics."a".ttl: 5 is not')
    assert magnetar.call("apply", tmp_path / "b", "-s", refusing_address).is_refused(1, "no such file")


def test_a_change_that_drops_messages_is_made_only_after_yes(cluster, tmp_path):
    def answered(answer):
        keyboard, terminal = pty.openpty()
        os.write(keyboard, answer)
        try:
            return cluster.run("apply", file, stdin=terminal, stderr=terminal).code
        finally:
            os.close(keyboard)
            os.close(terminal)

    cluster.call("produce", "full", "--message", "m")
    (file := tmp_path / "a.toml").write_text('[topics.full]\nttl = "1h"')
    ran = cluster.call("apply", file)
    assert (ran.code, "can drop messages of public/default/full" in ran.err, "--yes" in ran.err) == (1, True, True)
    assert answered(b"no\n") == 1
    assert cluster.call("apply", file, "--dry-run").code == 3
    assert answered(b"yes\n") == 0
    assert cluster.call("apply", file, "--dry-run").code == 0


def test_a_topic_that_exists_is_no_error_on_request(cluster):
    def create(*options):
        return cluster.call("topics", "create", "twice", *options)

    assert json.loads(create("--shards", 2, "--if-not-exists", "--output", "json").out)["existed"] is False
    assert create().is_refused(1, "exists")
    ran = create("--shards", 3, "--if-not-exists")
    assert (ran.code, ran.err) == (0, "public/default/twice already exists, with 2 shards\n")
    assert json.loads(create("--if-not-exists", "--dry-run", "--output", "json").out)["existed"] is True
