"""The manual's example for curl."""

import shutil

import pytest

from testing.gateway_examples import EXAMPLES, check_example


@pytest.mark.system
async def test_the_example_runs_through_a_split_and_a_killed_broker(tmp_path):
    if not (shutil.which("curl") and shutil.which("jq")):
        pytest.skip("needs Debian's `curl` and `jq`")
    await check_example(tmp_path, "bash", EXAMPLES / "orders.sh", api="http")
