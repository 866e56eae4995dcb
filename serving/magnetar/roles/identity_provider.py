"""The identity provider whose tokens a broker accepts, if its settings name one."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from prometheus_client import CollectorRegistry

from magnetar.node.authorization import Authenticate
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BrokerSettings
from magnetar.roles.process import RoleError
from magnetar.runtime.clock import wall_clock_us


async def identity_provider(settings: BrokerSettings, registry: CollectorRegistry, parts: Stack) -> Authenticate | None:
    """Its keys are kept new until `parts` are closed. Raises RoleError if there is no file with keys.

    A broker starts without keys that come by https: the provider may be away.
    """
    if not settings.jwt_issuer:
        return None
    # Imported here: other brokers need neither its libraries nor the memory for them.
    from magnetar.node.tokens import JwtRules
    from magnetar.node.tokens_task import JwtTokens, KeysUnreadable

    rules = JwtRules(settings.jwt_issuer, settings.jwt_audience, settings.jwt_life_max_s)
    tokens = JwtTokens(rules, settings.jwt_keys, registry, wall_clock_us)
    if "://" not in settings.jwt_keys:
        try:
            await tokens.read()
        except KeysUnreadable as problem:
            raise RoleError(str(problem)) from None
    following = asyncio.create_task(tokens.run(), name="follow the identity provider's keys")

    async def stop() -> None:
        following.cancel()
        with suppress(asyncio.CancelledError):
            await following

    parts.push("identity provider", stop)
    return tokens.identified
