"""A long-lived client does not collect channels to the addresses of former brokers."""

import pytest

from magnetar.client._transport import rpc


async def test_the_oldest_channels_are_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "CHANNELS_MAX", 2)
    monkeypatch.setattr(rpc, "REPLACED_CHANNELS_MAX", 1)
    client = rpc.GrpcRpc()
    channels = [client._channel(f"127.0.0.1:{port}") for port in range(1, 6)]  # A channel connects at its first call.
    assert [*client._replaced, *client._channels.values()] == channels[2:]
    await client.close()
