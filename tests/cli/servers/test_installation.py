"""What an installation without the server says: a command that works where this package came from."""

import shlex
import sys

import pytest

from magnetar.runtime.extras import _command


@pytest.mark.parametrize(
    ("origin", "requirement"),
    [
        ({}, ["/path/to/clone[server]"]),
        ({"url": "file:///home/a%20b/magnetar", "dir_info": {}}, ["/home/a b/magnetar[server]"]),
        ({"url": "file:///src", "dir_info": {"editable": True}}, ["-e", "/src[server]"]),
        ({"url": "https://x.org/m.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
         ["magnetar[server] @ git+https://x.org/m.git@abc"]),
        ({"url": "file:///src", "vcs_info": {"vcs": "git", "commit_id": "abc"}}, ["/src[server]"]),
        ({"url": "file:///tmp/magnetar-1.0.whl", "archive_info": {}}, ["magnetar[server] @ file:///tmp/magnetar-1.0.whl"]),
    ],
)  # fmt: skip
def test_the_server_is_added_from_where_the_package_came(origin: dict[str, object], requirement: list[str]) -> None:
    assert shlex.split(_command(origin, "server")) == [sys.executable, "-m", "pip", "install", *requirement]
