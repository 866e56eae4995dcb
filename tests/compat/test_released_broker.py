"""Today's client meets a broker of the previous release during an upgrade."""

import pytest

from magnetar.client import OperationRefused
from magnetar.client.sync import connect
from testing.released_version import released_environment, released_server


@pytest.mark.long
def test_a_released_broker_that_would_deliver_all_keys_is_refused(tmp_path):
    with released_server(released_environment(tmp_path), tmp_path / "data") as server, connect(server) as client:
        with client.producer("progress") as producer:
            producer.send_many([b"1", b"2"], ["job", "other"])
        with pytest.raises(OperationRefused, match="too old to read one key"), client.reader("progress", key="job"):
            pass
        with client.reader("progress", stop="latest") as reader:
            assert len(list(reader)) == 2
