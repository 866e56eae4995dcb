"""`magnetar read --key`."""

import json

from magnetar.client.sync import connect
from magnetar.client.testing import standalone


def test_read_prints_one_key_and_resumes_after_an_id(magnetar) -> None:
    with standalone() as server, connect(server) as client:
        client.admin.topics.create("progress", shards=2)
        with client.producer("progress") as producer:
            producer.send_many([b"1", b"x", b"2", b"binary"], ["job", "other", "job", b"\xff"])
            client.admin.topics.split("progress", key="job")
            producer.send(b"3", key="job")
        read = "read", "progress", "--server", server
        assert magnetar.call(*read, "--key", "job").out == "1\n2\n3\n"
        first = json.loads(magnetar.call(*read, "--key", "job", "--count", "1", "--output", "json").out)
        assert magnetar.call(*read, "--key", "job", "--after", first["id"], "--follow", "--count", "2").out == "2\n3\n"
        assert magnetar.call(*read, "--key", "\udcff").out == "binary\n"
        absent = magnetar.call(*read, "--key", "absent")
        assert (absent.code, absent.out) == (0, "")
        assert magnetar.call(*read, "--after", first["id"]).is_refused(2, "--after needs --key")
        assert magnetar.call(*read, "--key", "job", "--after", "x").is_refused(2, "shard:offset")
        assert magnetar.call(*read, "--key", "job", "--table").is_refused(2, "--key")
