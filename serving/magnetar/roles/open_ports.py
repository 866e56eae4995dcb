"""Keeps a server from starting with open ports, by the rules in `node/open_ports.py`."""

from pathlib import Path

from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.cluster.access_mode import read_mode
from magnetar.metadata.cluster.feature_level import read_level
from magnetar.metadata.cluster.instance import read_instance
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX, Keyspace, cluster_of
from magnetar.metadata.model.levels import FEATURE_LEVELS, SAFE_DEFAULTS
from magnetar.metadata.store import MetadataStore
from magnetar.node.open_ports import open_ports, open_store_ports
from magnetar.node.settings import BrokerSettings, Joining, Listening, MetadataSettings

INTERNAL_PORTS = {"metadata": 2381, "bookie": 7960, "broker": 7850}
TLS_TO_STORE = "--set metadata=etcds://HOST:PORT"


async def is_being_upgraded(store: MetadataStore, keyspace: Keyspace) -> bool:
    """Returns whether the cluster exists, at a level that still tolerates open ports. Raises MetadataUnavailable."""
    is_older = await read_level(store, keyspace) < FEATURE_LEVELS[SAFE_DEFAULTS]
    return is_older and bool(await read_instance(store, keyspace))


async def member_refusal(settings: Joining, store: MetadataStore, keyspace: Keyspace) -> str:
    """Returns why a bookie or a broker must not start, or "". A missing cluster is judged as this server creates it."""
    if not open_ports(settings, is_enforced=False) or await is_being_upgraded(store, keyspace):
        return ""
    is_new = not await read_instance(store, keyspace)
    is_enforced = bool(settings.internal_listen) if is_new else await read_mode(store, keyspace) is AccessMode.ENFORCE
    ports = open_ports(settings, is_enforced=is_enforced)
    return _refusal("broker" if isinstance(settings, BrokerSettings) else "bookie", settings, ports) if ports else ""


async def metadata_refusal(settings: MetadataSettings, database: Path) -> str:
    """Returns why a metadata server must not start, or "". Raises MetadataError."""
    if not (ports := open_ports(settings, is_enforced=False)):
        return ""
    if database.exists():  # noqa: ASYNC240  # before anything else runs
        async with await SqliteStore.open(database) as store:
            after = ""
            while found := (await store.range(CLUSTERS_PREFIX, after=after, limit=1)).items:
                cluster = cluster_of(found[0].key)
                if await is_being_upgraded(store, Keyspace(cluster)):
                    return ""
                after = f"{CLUSTERS_PREFIX}{cluster}/\U0010ffff"
    return _refusal("metadata", settings, ports)


def standalone_refusal(ports: list[str], port: int) -> str:
    return _with_remedies("standalone", ports, f"run `magnetar standalone --secure --advertise HOST:{port} ...`")


def _refusal(role: str, settings: Listening, ports: list[str]) -> str:
    if open_store_ports(settings):
        secured = f"give the metadata store only a TLS port, and run `magnetar {role} {TLS_TO_STORE} ...`"
        return _with_remedies(role, ports, secured + " without the setting listen" * bool(settings.listen))
    if settings.tls_dir and settings.internal_listen and not open_ports(settings, is_enforced=True):
        return _with_remedies(role, ports, "run `magnetar access mode enforce` while the broker listens on loopback")
    options = f"--set tls_dir=pki/{role} --set internal_listen=HOST:{INTERNAL_PORTS[role]}"
    options += " --set tls_listen=HOST:7750" if role == "broker" else ""
    cluster = ""
    if isinstance(settings, Joining):
        options += f" {TLS_TO_STORE}" if settings.plain_metadata else ""
        is_default = settings.cluster == Joining.model_fields["cluster"].default
        cluster = "" if is_default else f" --cluster {settings.cluster}"
    return _with_remedies(
        role,
        ports,
        f"run `magnetar certs init pki{cluster}` once, `magnetar certs issue pki {role} --host HOST{cluster}`, and "
        f"`magnetar {role} {options} ...` without the setting listen",
    )


def _with_remedies(role: str, ports: list[str], to_secure: str) -> str:
    return (
        f"other hosts could read and delete data without TLS and a login: {to_secure}; or, if you trust the whole "
        f"network, run `magnetar {role} --insecure ...` (ports=`{', '.join(dict.fromkeys(ports))}`)"
    )
