"""What the cluster's level has enabled. A client asks before it begins something that older brokers would do wrong."""

from __future__ import annotations

from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import OrderRefused
from magnetar.v1 import admin_pb2

DELIVERY = "delivery"
"""The feature of brokers that store counts and delays."""


async def check_delivery(brokers: Brokers, otherwise: str) -> None:
    """Raises OrderRefused if the feature is not enabled, MagnetarError. `otherwise`: what holds until then."""
    request = admin_pb2.ClusterLevelRequest().SerializeToString()
    response = await brokers.call(ADMIN_SERVICE + "ClusterLevel", request, several=True)
    if DELIVERY not in admin_pb2.ClusterLevelResponse.FromString(response).features:
        raise OrderRefused(
            f"{otherwise} while the cluster may go back to an older version: run `magnetar cluster level --raise` first"
        )
