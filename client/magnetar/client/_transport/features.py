"""Checks the cluster's feature level before the client uses a feature that older brokers would mishandle."""

from __future__ import annotations

from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import OrderRefused
from magnetar.v1 import admin_pb2

DELIVERY = "delivery"
"""The feature that lets brokers store delivery counts and delays."""


async def check_delivery(brokers: Brokers, otherwise: str) -> None:
    """Checks that the `delivery` feature is enabled.

    Args:
        otherwise: The start of the error message, which describes the limitation without the feature.

    Raises:
        OrderRefused: The feature is not enabled.
        MagnetarError: The request failed.
    """
    request = admin_pb2.ClusterLevelRequest().SerializeToString()
    response = await brokers.call(ADMIN_SERVICE + "ClusterLevel", request, several=True)
    if DELIVERY not in admin_pb2.ClusterLevelResponse.FromString(response).features:
        raise OrderRefused(
            f"{otherwise} while the cluster can still be downgraded: run `magnetar cluster level --raise` first"
        )
