"""Carries the `--set` values of a standalone server over to the brokers of the cluster into which it grows.

The server stores the values of its last start with its metadata. They are defaults, which a broker's settings override.
"""

import json
from collections.abc import Mapping

import structlog

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore, Put
from magnetar.node.settings import BrokerSettings, Joining
from magnetar.node.settings_loading import make_settings

OF_THE_SERVER = frozenset(
    {
        *Joining.model_fields,
        *("ensemble_size", "write_quorum", "ack_quorum", "rack", "tier_dir", "drill", "join_delay_s"),
        *("cache_bytes", "pending_bytes", "client_ca_file"),
    }
)
"""Like the addresses, these settings describe the server's machine or bookies, which a cluster does not share."""
_ADDRESSES = ("_listen", "_listeners", "_address")

log = structlog.get_logger("magnetar.roles")


def carried_over(values: Mapping[str, str]) -> dict[str, str]:
    """Returns those of a standalone server's settings that apply to the brokers of a cluster."""
    shared = BrokerSettings.model_fields.keys() - OF_THE_SERVER
    return {key: value for key, value in values.items() if key in shared and not key.endswith(_ADDRESSES)}


async def read_settings(store: MetadataStore, keyspace: Keyspace) -> dict[str, str]:
    """Returns the values of the standalone server's last start. Raises MetadataUnavailable."""
    found = await store.get(keyspace.standalone_settings())
    return {} if found is None else dict(json.loads(found.value))


async def store_settings(store: MetadataStore, keyspace: Keyspace, values: Mapping[str, str]) -> None:
    """Replaces the stored values. Raises MetadataUnavailable."""
    if await read_settings(store, keyspace) != values:
        await store.txn([], [Put(keyspace.standalone_settings(), json.dumps(values).encode())])


async def with_standalone_settings(
    settings: BrokerSettings, store: MetadataStore, keyspace: Keyspace
) -> BrokerSettings:
    """Fills in what the broker's own settings leave out. Raises SettingsError or MetadataUnavailable."""
    own = settings.model_dump(exclude_unset=True)
    taken = {key: value for key, value in carried_over(await read_settings(store, keyspace)).items() if key not in own}
    if not taken:
        return settings
    log.info("using settings of the former standalone server", **taken)
    return make_settings(BrokerSettings, "broker", own | taken, "the former standalone server")
