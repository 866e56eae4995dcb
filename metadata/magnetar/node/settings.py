"""The settings of the server roles. Each role has a typed model with units and defaults. Unknown keys are errors.

Sizes (`_bytes`) are given in bytes or as text with a unit, such as 64MiB or 10MB. Times (`_s`) are in seconds.
Addresses are `host:port`, where port 0 selects any free port. `settings_loading.py` reads the settings from the command
line, the environment and a file.
"""

import re
import socket
from ipaddress import AddressValueError, IPv4Address, IPv6Address
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ByteSize,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    model_validator,
)

from magnetar.metadata.backends.leases import TTL_S_MIN
from magnetar.node.named_listeners import KafkaListener, Plaintext, named_addresses, named_folders
from magnetar.rpc.address import PORT_MAX, split_address

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30

NAME_PATTERN = r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,248}$"
METADATA_SCHEMES = ("etcd://", "etcds://")
METADATA_PORT = 2379
METADATA_ENDPOINTS_MAX = 16
LEASE_S_MAX = 600.0
LEASE_S_MIN = 0.1
"""The smallest accepted `lease_s`.

Values below TTL_S_MIN are raised to TTL_S_MIN, because stores grant no shorter lease.
"""


def is_loopback(host: str) -> bool:
    """Returns whether only this machine can reach the host. An IPv6 host must be in brackets."""
    return host == "localhost" or ((number := _ip_address(host)) is not None and number.is_loopback)


def is_beyond_loopback(listen: str) -> bool:
    """Returns whether other machines may reach a port at `host:port`. An empty address is a disabled port."""
    return bool(listen) and not is_loopback(split_address(listen)[0])


def is_every_interface(host: str) -> bool:
    """Returns whether the host is a wildcard such as 0.0.0.0, which servers can listen on but clients cannot use."""
    return (number := _ip_address(host)) is not None and number.is_unspecified


def _ip_address(host: str) -> IPv4Address | IPv6Address | None:
    """Parses the host as an IP address, including short forms such as 0 and 127.1. Returns None for a host name."""
    try:
        if host.startswith("["):
            number = IPv6Address(host[1:-1])
            return number.ipv4_mapped or number
        return IPv4Address(socket.inet_aton(host))
    except OSError, AddressValueError:
        return None


def _address(value: str) -> str:
    split_address(value)
    return value


def _address_or_default(value: str) -> str:
    return _address(value) if value else value


def _reachable_or_default(value: str) -> str:
    if value and is_every_interface(split_address(value)[0]):
        raise ValueError("must name this host, not every interface, because others connect to it")
    return value


def _listeners(value: str) -> str:
    named_addresses(value)
    return value


def _advertised_listeners(value: str) -> str:
    for address in named_addresses(value).values():
        _reachable_or_default(address)
    return value


def _tls_listeners(value: str) -> str:
    named_folders(value)
    return value


def _metadata_url(value: str) -> str:
    scheme = next(filter(value.startswith, METADATA_SCHEMES), "")
    endpoints = value.removeprefix(scheme).split(",")
    if not scheme or not 0 < len(endpoints) <= METADATA_ENDPOINTS_MAX:
        raise ValueError("must be etcd://host:port[,host:port], or etcds:// for TLS")
    for endpoint in endpoints:
        split_address(endpoint, port_min=1, usual_port=METADATA_PORT)
    return value


def _namespace(value: str) -> str:
    tenant, separator, namespace = value.partition("/")
    if not separator or not all(map(re.compile(NAME_PATTERN).match, (tenant, namespace))):
        raise ValueError("must be tenant/namespace, such as public/default")
    return value


def _directory(value: Any) -> Any:
    text = str(value)
    if not text or "\0" in text:
        raise ValueError("must name a directory")
    return Path(text).expanduser() if isinstance(value, str | Path) else value


_BYTE_SIZE = TypeAdapter(ByteSize)


def _size(value: Any) -> Any:
    """Converts text with a unit, such as 64MiB or 10MB, to bytes. Returns other values unchanged."""
    if not (isinstance(value, str) and value.rstrip()[-1:].isalpha()):
        return value
    try:
        return int(_BYTE_SIZE.validate_python(value))
    except ValidationError, OverflowError:
        raise ValueError("must be a whole number of bytes, or have a unit, such as 64MiB or 10MB") from None


Size = Annotated[int, BeforeValidator(_size)]
Name = Annotated[str, Field(pattern=NAME_PATTERN)]
Address = Annotated[str, AfterValidator(_address)]
PlainAddress = Annotated[
    str,
    AfterValidator(_address_or_default),
    Field(description="The address without TLS. Disabled by default if internal_listen is set."),
]
InternalAddress = Annotated[
    str,
    AfterValidator(_address_or_default),
    Field(description=("The TLS address for other servers and operators. Disabled if empty.")),
]
TlsDirectory = Annotated[
    str, Field(description=("The directory with tls.crt, tls.key and ca.crt. If empty, TLS is off."))
]
HttpAddress = Annotated[
    str,
    AfterValidator(_address_or_default),
    Field(description=("The address of /metrics, /livez and /readyz. If empty, the port after that of listen.")),
]
AdvertisedAddress = Annotated[
    str,
    AfterValidator(_reachable_or_default),
    Field(description=("The address that others connect to. If empty, it is derived from the listening address.")),
]
MetadataUrl = Annotated[
    str,
    AfterValidator(_metadata_url),
    Field(description="The metadata store, as etcd://host:port[,host:port]. Use etcds:// for TLS."),
]
OptionalFlag = Annotated[bool | None, BeforeValidator(lambda value: None if value == "" else value)]
Directory = Annotated[Path, BeforeValidator(_directory)]
Lease = Annotated[
    float,
    Field(ge=LEASE_S_MIN, le=LEASE_S_MAX, description="How long the id of a dead process stays reserved."),
    AfterValidator(lambda seconds: max(seconds, TTL_S_MIN)),
]


class Settings(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


class Listening(Settings):
    """The settings of every role: addresses for its service, and one for /metrics, /livez and /readyz."""

    listen: PlainAddress
    http_listen: HttpAddress = ""
    advertised_address: AdvertisedAddress = ""
    tls_dir: TlsDirectory = ""
    internal_listen: InternalAddress = ""
    insecure: bool = Field(
        default=False, description="Whether other hosts may use this server without TLS and a login."
    )
    connections_per_host: int = Field(
        default=0,
        ge=0,
        description="The maximum number of connections from one host to each gRPC port, or 0 for no limit.",
    )
    metrics_token_file: Annotated[
        str, Field(description=("A file with the token that /metrics requires. If empty, no token is required."))
    ] = ""

    @model_validator(mode="before")
    @classmethod
    def _no_plain_port_by_default(cls, values: Any) -> Any:
        """Disables the plaintext port if `internal_listen` is set, unless `listen` is also set explicitly."""
        if isinstance(values, dict) and values.get("internal_listen") and "listen" not in values:
            return {**values, "listen": ""}
        return values

    @model_validator(mode="after")
    def _has_its_ports(self) -> Self:
        if not self.listen and not self.internal_listen:
            raise ValueError("a server needs a port: set listen, or internal_listen for TLS")
        if not self.http_listen and split_address(self.service_listen)[1] == PORT_MAX:
            raise ValueError(
                "HTTP uses the next port by default, but this is the highest port: set http_listen too "
                f"(listen=`{self.service_listen}`)"
            )
        if self.internal_listen and not self.tls_dir:
            raise ValueError(
                f"internal_listen needs a certificate: set tls_dir too (internal_listen=`{self.internal_listen}`)"
            )
        if self.metrics_token_file and not self.tls_dir:
            raise ValueError(
                "metrics_token_file needs a certificate, because the token must not be sent in plain text: set "
                f"tls_dir too (metrics_token_file=`{self.metrics_token_file}`)"
            )
        if self.internal_listen and is_every_interface(self.internal_host):
            raise ValueError(
                "a port that listens on all interfaces needs an address that other servers can connect to: set "
                f"advertised_address (internal_listen=`{self.internal_listen}`)"
            )
        return self

    @property
    def service_listen(self) -> str:
        """The address of the role's service: `listen` if it is set, otherwise `internal_listen`."""
        return self.listen or self.internal_listen

    @property
    def internal_host(self) -> str:
        """The host by which other servers reach `internal_listen`."""
        return split_address(self.advertised_address or self.internal_listen)[0]

    @property
    def http_address(self) -> str:
        """The HTTP address. It defaults to the port after the service's port, or to any free port if that is 0."""
        host, port = split_address(self.service_listen)
        return self.http_listen or f"{host}:{port + 1 if port else 0}"


class Joining(Listening):
    """The settings of every member of a cluster: its id and the cluster's metadata store."""

    id: Name
    cluster: Name = "magnetar"
    metadata: MetadataUrl = "etcd://127.0.0.1:2379"
    metadata_user: str = Field(default="", description="The user name for etcd. If empty, no password is sent.")
    metadata_password_file: str = Field(default="", description="A file with the password of metadata_user.")
    metadata_wait_s: float = Field(
        default=30.0, ge=0, le=3600, description="How long to wait for the metadata store at startup."
    )
    new_cluster: bool = Field(
        default=False,
        description="Whether to create this cluster in a metadata store that already holds another one, or although "
        "its name is standalone. A server with that name otherwise waits for the metadata of a standalone server.",
    )
    lease_s: Lease = 5.0

    @property
    def plain_metadata(self) -> bool:
        """Whether the server connects to the metadata store without TLS."""
        return not self.metadata.startswith("etcds://")

    @model_validator(mode="after")
    def _tls_to_the_store_has_a_certificate(self) -> Self:
        if not self.plain_metadata and not self.tls_dir:
            raise ValueError(f"etcds:// needs a certificate: set tls_dir too (metadata=`{self.metadata}`)")
        return self

    @model_validator(mode="after")
    def _user_has_a_password(self) -> Self:
        if bool(self.metadata_user) != bool(self.metadata_password_file):
            raise ValueError("etcd needs a user name and a password: set both metadata_user and metadata_password_file")
        return self


class MetadataSettings(Listening):
    """The settings of the metadata server, which keeps its data in one SQLite file and is not replicated."""

    data_dir: Directory
    listen: PlainAddress = "127.0.0.1:2379"


class BookieSettings(Joining):
    """The settings of a bookie (a storage node). `memory_bytes` limits memtables, block cache and queues together."""

    data_dir: Directory
    wal_dir: str = Field(
        default="",
        description="A directory on another disk for the write-ahead log. If empty, the log is in the data directory.",
    )
    listen: PlainAddress = "127.0.0.1:7660"
    rack: str = ""
    node: str = Field(default="", description="The bookie's machine. If empty, the host of its advertised address.")
    memory_bytes: Size = Field(default=128 * MIB, ge=16 * MIB)
    read_only_at: float = Field(
        default=0.95, gt=0, le=1, description="The fraction of the disk in use at which the bookie becomes read-only."
    )
    writable_at: float = Field(
        default=0.90,
        gt=0,
        le=1,
        description="The fraction of the disk in use below which the bookie is writable again.",
    )
    gc_interval_s: float = Field(default=60.0, gt=0)
    keep_deleted_s: float = Field(
        default=0.0,
        ge=0,
        le=7 * 24 * 3600,
        description=("How long to keep deleted ledgers. Set it to more than the interval between metadata backups."),
    )
    purge_deleted_s: float = Field(
        default=30 * 24 * 3600.0,
        gt=0,
        description="How long the entries of a deleted ledger may stay in the bookie's files after `keep_deleted_s`.",
    )
    failure_file: str = Field(
        default="",
        description=(
            "A file that the bookie creates after a failed fsync, and that keeps it from starting again. If empty, the "
            "supervisor must not restart the bookie after such a failure."
        ),
    )

    @model_validator(mode="after")
    def _writable_below_read_only(self) -> Self:
        if self.writable_at >= self.read_only_at:
            raise ValueError(
                f"writable_at must be below read_only_at (writable_at=`{self.writable_at}` "
                f"read_only_at=`{self.read_only_at}`)"
            )
        return self


class BrokerSettings(Joining):
    """The settings of a broker. A segment rolls over at `segment_bytes` or `segment_s`, whichever comes first."""

    listen: PlainAddress = "127.0.0.1:7650"
    tls_listen: Annotated[
        str, AfterValidator(_address_or_default), Field(description=("The TLS address for clients. Disabled if empty."))
    ] = ""
    tls_advertised_address: AdvertisedAddress = ""
    client_ca_file: Annotated[
        str, Field(description="The CA whose certificates log clients in. If empty, no certificate is a login.")
    ] = ""
    certificate_listen: Annotated[
        str,
        AfterValidator(_address_or_default),
        Field(description="The TLS address for native clients that log in with a certificate. Disabled if empty."),
    ] = ""
    certificate_advertised_address: AdvertisedAddress = ""
    relay: bool = Field(
        default=True, description="Whether the broker relays clients to brokers that they cannot reach."
    )
    kafka_listen: Annotated[
        str, AfterValidator(_address_or_default), Field(description="The address for Kafka clients. Disabled if empty.")
    ] = ""
    kafka_advertised_address: AdvertisedAddress = ""
    kafka_listeners: Annotated[str, AfterValidator(_listeners)] = Field(
        default="", description="More addresses for Kafka clients, as NAME://host:port, separated by commas."
    )
    kafka_advertised_listeners: Annotated[str, AfterValidator(_advertised_listeners)] = Field(
        default="", description="The addresses that clients of kafka_listeners connect to, in the same form."
    )
    kafka_tls_listeners: Annotated[str, AfterValidator(_tls_listeners)] = Field(
        default="", description="The listeners that require TLS, as NAME, or NAME=FOLDER for their own certificate."
    )
    kafka_namespace: Annotated[str, AfterValidator(_namespace)] = "public/default"
    kafka_auto_create: bool = Field(
        default=True, description=("Whether to create missing topics that Kafka clients request.")
    )
    kafka_partitions: int = Field(
        default=1,
        ge=1,
        le=64,
        description=("The number of partitions of a new topic if the Kafka client specifies none."),
    )
    kafka_session_timeout_s: float = Field(
        default=45.0,
        ge=1,
        le=1800,
        description="How long a Kafka consumer with group.protocol=consumer keeps its partitions without a heartbeat.",
    )
    kafka_transaction_timeout_max_s: float = Field(
        default=3600.0, ge=1, le=604_800, description="The highest transaction timeout that a Kafka producer may set."
    )
    kafka_require_tls: OptionalFlag = Field(
        default=None,
        description="Whether all Kafka ports reject plaintext. If empty, a secured broker does so for other hosts.",
    )
    kafka_connections_per_host: int = Field(
        default=0, ge=0, description=("The maximum number of Kafka connections from one host, or 0 for no limit.")
    )
    pulsar_listen: Annotated[
        str,
        AfterValidator(_address_or_default),
        Field(description="The address for Pulsar clients. Disabled if empty."),
    ] = ""
    pulsar_advertised_address: AdvertisedAddress = ""
    pulsar_relay_listen: Annotated[
        str,
        AfterValidator(_address_or_default),
        Field(description="The address for Pulsar clients that reach only one broker. Disabled if empty."),
    ] = ""
    pulsar_require_tls: OptionalFlag = Field(
        default=None,
        description="Whether the Pulsar ports reject plaintext. If empty, a secured broker does so for other hosts.",
    )
    pulsar_connections_per_host: int = Field(
        default=0, ge=0, description="The maximum number of Pulsar connections from one host, or 0 for no limit."
    )
    access_max_age_s: float = Field(
        default=3600.0,
        ge=10,
        description=(
            "How long tokens and grants stay in use after the broker last read them from the metadata store. After "
            "that, a broker that enforces access serves no clients until the store responds."
        ),
    )
    audit_file: Annotated[
        str, Field(description=("The log file for rejected calls and admin changes. If empty, they go to stderr."))
    ] = ""
    isolate_tenants: Annotated[
        OptionalFlag,
        Field(description="Hide each tenant's names and schemas from others. If empty, true in new clusters."),
    ] = None
    jwt_issuer: Annotated[
        str, Field(description=("The issuer (iss) whose tokens are accepted. If empty, no JWT is accepted."))
    ] = ""
    jwt_keys: Annotated[str, Field(description="The issuer's public keys, as a JWKS file or an https:// URL.")] = ""
    jwt_audience: Annotated[str, Field(description="The audience (aud) that tokens for this cluster must have.")] = ""
    jwt_keys_ca_file: Annotated[str, Field(description="The CA of the server at jwt_keys, if it is private.")] = ""
    jwt_keys_token_file: Annotated[str, Field(description="A file with the token that jwt_keys requires.")] = ""
    jwt_groups_claim: Annotated[
        str, Field(description="The claim with the user's groups, such as groups or realm_access.roles. Off if empty.")
    ] = ""
    jwt_life_max_s: float = Field(default=25 * 3600.0, gt=0, description="The maximum lifetime of a token.")
    ensemble_size: int = Field(default=3, ge=1, le=16)
    write_quorum: int = Field(default=3, ge=1, le=16)
    ack_quorum: int = Field(default=2, ge=1, le=16)
    rack: Annotated[str, Field(description="The rack or zone whose bookies the broker prefers for reads.")] = ""
    segment_bytes: Size = Field(default=64 * MIB, ge=64 * KIB, le=2 * GIB)
    segment_s: float = Field(default=3600.0, gt=0)
    merge_segments: bool = Field(default=True, description="Whether the broker merges small, closed segments.")
    cache_bytes: Size = Field(default=64 * MIB, ge=1 * MIB)
    pending_bytes: Size = Field(
        default=24 * MIB,
        ge=1 * MIB,
        description=("The maximum size of all messages that are accepted but not yet stored."),
    )
    max_message_bytes: Size = Field(default=5 * MIB, ge=1 * KIB, le=5 * MIB)
    default_retention_s: float = Field(
        default=7 * 24 * 3600.0,
        ge=0,
        description="How long a topic keeps its messages if it has no retention or no subscription, in seconds.",
    )
    drill: bool = Field(
        default=False,
        description="Whether this is a test of a backup, which contacts no peer and changes no object store.",
    )
    tier_dir: Annotated[str, Field(description="The folder for tiered storage if no object store is set.")] = ""
    tier_read_rate: Size = Field(
        default=100_000_000, ge=1 * MIB, description="The limit on reads from the archive, in bytes per second."
    )
    tier_upload_rate: Size = Field(
        default=100_000_000, ge=1 * MIB, description="The limit on uploads to the archive, in bytes per second."
    )
    tier_keep_deleted_s: float = Field(
        default=86_400.0, ge=3600, le=1e9, description="How long trimmed and deleted objects stay in the object store."
    )
    metadata_quota_bytes: Size = Field(
        default=0, ge=0, description="The quota of etcd 3.5, which does not report it. 0 means etcd's default."
    )
    trim_interval_s: float = Field(default=5.0, gt=0)
    clock_tolerance_s: float = Field(
        default=60.0,
        ge=0,
        description="Deletion by age pauses if the clock is off by more than this. If 0, it never pauses.",
    )
    rest_after_s: float = Field(
        default=600.0, ge=1, description="How long a topic must be idle before the broker closes its log."
    )
    stop_s: float = Field(
        default=0.0,
        ge=0,
        le=3600,
        description=("The time limit for handing off topics at shutdown. If 0, it depends on the number of shards."),
    )
    balance: bool = Field(
        default=True, description=("Whether this broker, when elected, moves shards from busy brokers to idle ones.")
    )
    balance_interval_s: float = Field(
        default=60.0, ge=1, description=("The interval between checks of the brokers' loads.")
    )
    failure_detection: bool = Field(
        default=True,
        description="Whether brokers check each other and their links to bookies, to fail over before a lease expires.",
    )
    join_delay_s: float = Field(
        default=0.0, ge=0, le=3600, description="How long a starting broker waits for DNS while other brokers run."
    )
    share_after_s: float = Field(
        default=60.0,
        ge=1,
        description=("How long the elected broker waits before it moves shards to brokers that joined."),
    )

    @model_validator(mode="after")
    def _quorums_nest(self) -> Self:
        if not self.ensemble_size >= self.write_quorum >= self.ack_quorum:
            raise ValueError(
                "quorums must satisfy ensemble_size >= write_quorum >= ack_quorum "
                f"(ensemble_size=`{self.ensemble_size}` write_quorum=`{self.write_quorum}` "
                f"ack_quorum=`{self.ack_quorum}`)"
            )
        return self

    @model_validator(mode="after")
    def _tls_has_what_it_needs(self) -> Self:
        if self.tls_listen and not self.tls_dir:
            raise ValueError(f"tls_listen needs a certificate: set tls_dir too (tls_listen=`{self.tls_listen}`)")
        if self.tls_listen and is_every_interface(self.tls_host):
            raise ValueError(
                "a port that listens on all interfaces needs an address that clients can connect to: set "
                f"tls_advertised_address (tls_listen=`{self.tls_listen}`)"
            )
        return self

    @model_validator(mode="after")
    def _client_certificates_have_what_they_need(self) -> Self:
        if self.client_ca_file and not self.tls_dir:
            raise ValueError("client_ca_file needs the broker's own certificate: set tls_dir too")
        if self.certificate_listen and not self.client_ca_file:
            raise ValueError("certificate_listen needs the CA of the clients' certificates: set client_ca_file too")
        if self.certificate_listen and is_every_interface(self.certificate_host):
            raise ValueError(
                "a port that listens on all interfaces needs an address that clients can connect to: set "
                f"certificate_advertised_address (certificate_listen=`{self.certificate_listen}`)"
            )
        return self

    @model_validator(mode="after")
    def _identity_provider_is_complete(self) -> Self:
        if self.jwt_groups_claim and not self.jwt_issuer:
            raise ValueError(
                "jwt_groups_claim needs an identity provider: set jwt_issuer, jwt_keys and jwt_audience too"
            )
        named = {"jwt_issuer": self.jwt_issuer, "jwt_keys": self.jwt_keys, "jwt_audience": self.jwt_audience}
        missing = [key for key, value in named.items() if not value]
        if 0 < len(missing) < len(named):
            raise ValueError(
                f"an identity provider needs an issuer, keys and an audience: set {' and '.join(missing)} too"
            )
        if "://" in self.jwt_keys and not self.jwt_keys.startswith("https://"):
            raise ValueError(
                "jwt_keys must be a file or an https:// URL, so that the keys cannot be forged "
                f"(jwt_keys=`{self.jwt_keys}`)"
            )
        return self

    @model_validator(mode="after")
    def _kafka_listeners_are_complete(self) -> Self:
        listeners, folders = named_addresses(self.kafka_listeners), named_folders(self.kafka_tls_listeners)
        if listeners and not self.kafka_listen:
            raise ValueError("kafka_listeners adds to the first Kafka port: set kafka_listen or --kafka-port too")
        for name in (*named_addresses(self.kafka_advertised_listeners), *folders):
            if name not in listeners:
                raise ValueError(f"the Kafka listener {name} has no port: add {name}://HOST:PORT to kafka_listeners")
        for name in listeners:
            if name in folders and not (folders[name] or self.tls_dir):
                raise ValueError(
                    f"the Kafka listener {name} needs a certificate: set tls_dir, or kafka_tls_listeners={name}=FOLDER"
                )
            if name in ("ssl", "sasl_ssl") and name not in folders and not self.kafka_require_tls:
                raise ValueError(f"a listener's name does not make it require TLS: add {name} to kafka_tls_listeners")
        return self

    @model_validator(mode="after")
    def _pulsar_relay_has_what_it_needs(self) -> Self:
        if self.pulsar_relay_listen and not self.pulsar_listen:
            raise ValueError("pulsar_relay_listen leads to the brokers' Pulsar ports: set pulsar_listen too")
        if self.pulsar_relay_listen and not self.relay:
            raise ValueError("relaying is turned off: remove pulsar_relay_listen, or set relay=true")
        return self

    @property
    def all_kafka_listeners(self) -> list[KafkaListener]:
        """The ports for Kafka clients, beginning with `kafka_listen`. Use it only in a broker that serves them."""
        advertised = {"": self.kafka_advertised_address, **named_addresses(self.kafka_advertised_listeners)}
        folders, found = named_folders(self.kafka_tls_listeners), []
        for name, listen in {"": self.kafka_listen, **named_addresses(self.kafka_listeners)}.items():
            host, port = split_address(self.advertised_address or listen)[0], 0
            if advertised.get(name):
                host, port = split_address(advertised[name])
            plaintext = self._plaintext(name in folders or self.kafka_require_tls)
            found.append(KafkaListener(name, listen, host, port, plaintext, folders.get(name, "")))
        return found

    @property
    def pulsar_plaintext(self) -> Plaintext:
        """The clients that may use the Pulsar ports without TLS."""
        return self._plaintext(self.pulsar_require_tls)

    def _plaintext(self, requires_tls: bool | None) -> Plaintext:
        """By default, the ports of other protocols follow the native one, so that clients can move to TLS together."""
        if requires_tls is None:
            requires_tls_of_others = self.tls_dir and not is_beyond_loopback(self.listen)
            return Plaintext.LOOPBACK if requires_tls_of_others else Plaintext.EVERYONE
        return Plaintext.NO_ONE if requires_tls else Plaintext.EVERYONE

    @property
    def kafka_host(self) -> str:
        """The host by which Kafka clients reach `kafka_listen`. It may be a wildcard such as 0.0.0.0."""
        return split_address(self.kafka_advertised_address or self.advertised_address or self.kafka_listen)[0]

    @property
    def pulsar_host(self) -> str:
        """Like `kafka_host`, for `pulsar_listen`."""
        return split_address(self.pulsar_advertised_address or self.advertised_address or self.pulsar_listen)[0]

    @property
    def tls_host(self) -> str:
        """The host by which clients reach `tls_listen`."""
        return split_address(self.tls_advertised_address or self.advertised_address or self.tls_listen)[0]

    @property
    def certificate_host(self) -> str:
        """The host by which clients reach `certificate_listen`."""
        advertised = self.certificate_advertised_address or self.tls_advertised_address or self.advertised_address
        return split_address(advertised or self.certificate_listen)[0]
