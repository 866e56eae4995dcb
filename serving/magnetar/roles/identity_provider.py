"""The identity provider whose tokens a broker accepts, if one is configured."""

from prometheus_client import CollectorRegistry

from magnetar.node.authorization import Authenticate
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BrokerSettings
from magnetar.roles.process import RoleError
from magnetar.runtime.clock import wall_clock_us


async def identity_provider(settings: BrokerSettings, registry: CollectorRegistry, parts: Stack) -> Authenticate | None:
    """Returns the configured identity provider, or None. Its keys are refreshed until `parts` is closed.

    Raises RoleError if the key file cannot be read. Keys that are fetched over HTTPS are not required at startup,
    because the provider may be unavailable.
    """
    if not settings.jwt_issuer:
        return None
    # Imported here so that brokers without an identity provider need neither its libraries nor their memory.
    from magnetar.node.tokens import JwtRules
    from magnetar.node.tokens_task import JwtTokens, KeysAccess, KeysUnreadable

    rules = JwtRules(settings.jwt_issuer, settings.jwt_audience, settings.jwt_life_max_s, settings.jwt_groups_claim)
    access = KeysAccess(settings.jwt_keys_ca_file, settings.jwt_keys_token_file)
    tokens = JwtTokens(rules, settings.jwt_keys, registry, wall_clock_us, access=access)
    if "://" not in settings.jwt_keys:
        try:
            await tokens.read()
        except KeysUnreadable as problem:
            raise RoleError(str(problem)) from None
    tokens.tasks.keep_running(tokens.run, "follow the identity provider's keys")
    parts.push_tasks("identity provider", tokens.tasks)
    return tokens.identified
