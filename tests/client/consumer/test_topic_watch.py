"""Following which topics match, at brokers of a script."""

import pytest

from magnetar.client import Client, MagnetarError


async def test_a_pattern_at_brokers_that_do_not_know_it_names_the_upgrade(client: Client) -> None:
    with pytest.raises(MagnetarError, match="upgrade"):
        await client.queue_consumer("a*", subscription="s").__aenter__()
