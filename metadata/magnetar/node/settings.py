"""The settings of the server roles. Each role has a typed model with units and defaults. Unknown keys are errors.

Sizes (`_bytes`) are given in bytes or as text with a unit, such as 64MiB or 10MB. Times (`_s`) are in seconds.
Addresses are `host:port`, where port 0 selects any free port. `settings_loading.py` reads the settings from the command
line, the environment and a file.
"""

from __future__ import annotations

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
from magnetar.rpc.address import PORT_MAX, split_address

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30

NAME_PATTERN = r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,248}$"
METADATA_SCHEMES = ("etcd://", "etcds://")
METADATA_PORT = 2379
METADATA_ENDPOINTS_MAX = 16
LEASE_S_MAX = 600.0


def is_loopback(host: str) -> bool:
    """Only this machine reaches it. `host` as in an address, with the brackets of IPv6."""
    return host == "localhost" or ((number := _number(host)) is not None and number.is_loopback)


def is_every_interface(host: str) -> bool:
    """A server can listen on this host, but clients cannot connect to it."""
    return (number := _number(host)) is not None and number.is_unspecified


def _number(host: str) -> IPv4Address | IPv6Address | None:
    """The IP address that a host is; None for a name. Short forms such as 0 and 127.1 are addresses, too."""
    try:
        if host.startswith("["):
            number = IPv6Address(host[1:-1])
            return number.ipv4_mapped or number
        return IPv4Address(socket.inet_aton(host))
    except (OSError, AddressValueError):
        return None


def _address(value: str) -> str:
    split_address(value)
    return value


def _address_or_default(value: str) -> str:
    return _address(value) if value else value


def _reachable_or_default(value: str) -> str:
    if value and is_every_interface(split_address(value)[0]):
        raise ValueError("must name this host, not every interface: others connect to it")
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
    except (ValidationError, OverflowError):
        raise ValueError("must be a whole number of bytes, or have a unit, such as 64MiB or 10MB") from None


Size = Annotated[int, BeforeValidator(_size)]
Name = Annotated[str, Field(pattern=NAME_PATTERN)]
Address = Annotated[str, AfterValidator(_address)]
PlainAddress = Annotated[
    str,
    AfterValidator(_address_or_default),
    Field(description="port without TLS; empty, if internal_listen is set: none"),
]
InternalAddress = Annotated[
    str, AfterValidator(_address_or_default), Field(description="port with TLS for servers and operators; empty: none")
]
TlsDirectory = Annotated[str, Field(description="directory with tls.crt, tls.key and ca.crt; empty: no TLS")]
HttpAddress = Annotated[str, AfterValidator(_address_or_default), Field(description="empty: host of listen, port + 1")]
AdvertisedAddress = Annotated[
    str, AfterValidator(_reachable_or_default), Field(description="address that others connect to; empty: listen")
]
MetadataUrl = Annotated[
    str, AfterValidator(_metadata_url), Field(description="etcd://host:port[,host:port], or etcds:// for TLS")
]
Directory = Annotated[Path, BeforeValidator(_directory)]
Lease = Annotated[
    float, Field(ge=TTL_S_MIN, le=LEASE_S_MAX, description="time after which the id of a dead process is free again")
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
    metrics_token_file: Annotated[str, Field(description="file with the token that scrapes need; empty: none")] = ""

    @model_validator(mode="before")
    @classmethod
    def _no_plain_port_by_default(cls, values: Any) -> Any:
        """Who protects the links between servers gets a plain port only by naming it."""
        if isinstance(values, dict) and values.get("internal_listen") and "listen" not in values:
            return {**values, "listen": ""}
        return values

    @model_validator(mode="after")
    def _has_its_ports(self) -> Self:
        if not self.listen and not self.internal_listen:
            raise ValueError("a server needs a port: set listen, or internal_listen for TLS")
        if not self.http_listen and split_address(self.service_listen)[1] == PORT_MAX:
            raise ValueError(
                f"the port after it is not available for HTTP: set http_listen too listen=`{self.service_listen}`"
            )
        if self.internal_listen and not self.tls_dir:
            raise ValueError(
                f"internal_listen needs a certificate: set tls_dir too internal_listen=`{self.internal_listen}`"
            )
        if self.metrics_token_file and not self.tls_dir:
            raise ValueError(
                "a token for scrapes needs a certificate, because it is not sent in plain text: set tls_dir too "
                f"metrics_token_file=`{self.metrics_token_file}`"
            )
        if self.internal_listen and is_every_interface(self.internal_host):
            raise ValueError(
                "a port on every interface needs an address that other servers can connect to: set advertised_address "
                f"internal_listen=`{self.internal_listen}`"
            )
        return self

    @property
    def service_listen(self) -> str:
        """Where its service listens: the plain port, if it has one."""
        return self.listen or self.internal_listen

    @property
    def internal_host(self) -> str:
        """The host by which other servers reach `internal_listen`."""
        return split_address(self.advertised_address or self.internal_listen)[0]

    @property
    def http_address(self) -> str:
        """Where to listen for HTTP; any free port if that of the service is 0."""
        host, port = split_address(self.service_listen)
        return self.http_listen or f"{host}:{port + 1 if port else 0}"


class Joining(Listening):
    """The settings of every member of a cluster: its id and the cluster's metadata store."""

    id: Name
    cluster: Name = "magnetar"
    metadata: MetadataUrl = "etcd://127.0.0.1:2379"
    metadata_wait_s: float = Field(
        default=30.0, ge=0, le=3600, description="time to wait for the metadata store at start-up"
    )
    new_cluster: bool = Field(
        default=False, description="create this cluster in a metadata store that already has another one"
    )
    lease_s: Lease = 5.0

    @property
    def plain_metadata(self) -> bool:
        """It reaches the metadata store in plain text."""
        return not self.metadata.startswith("etcds://")

    @model_validator(mode="after")
    def _tls_to_the_store_has_a_certificate(self) -> Self:
        if not self.plain_metadata and not self.tls_dir:
            raise ValueError(f"etcds:// needs a certificate: set tls_dir too metadata=`{self.metadata}`")
        return self


class MetadataSettings(Listening):
    """The metadata server: one process, one SQLite file, not replicated."""

    data_dir: Directory
    listen: PlainAddress = "127.0.0.1:2379"


class BookieSettings(Joining):
    """A storage node. `memory_bytes` limits memtables, block cache and queues together."""

    data_dir: Directory
    listen: PlainAddress = "127.0.0.1:7660"
    rack: str = ""
    memory_bytes: Size = Field(default=128 * MIB, ge=16 * MIB)
    read_only_at: float = Field(default=0.95, gt=0, le=1, description="share of the disk in use, 0 to 1")
    writable_at: float = Field(default=0.90, gt=0, le=1, description="share of the disk in use, 0 to 1")
    gc_interval_s: float = Field(default=60.0, gt=0)
    keep_deleted_s: float = Field(
        default=0.0, ge=0, le=7 * 24 * 3600, description="for backups of the metadata: more than the time between two"
    )
    failure_file: str = Field(default="", description="keeps it down after a failed fsync; empty: its supervisor must")

    @model_validator(mode="after")
    def _writable_below_read_only(self) -> Self:
        if self.writable_at >= self.read_only_at:
            raise ValueError(
                "writable_at must be below read_only_at "
                f"writable_at=`{self.writable_at}` read_only_at=`{self.read_only_at}`"
            )
        return self


class BrokerSettings(Joining):
    """A broker. A segment is rolled at its size or its age, whichever comes first."""

    listen: PlainAddress = "127.0.0.1:7650"
    tls_listen: Annotated[str, AfterValidator(_address_or_default), Field(description="clients' port with TLS")] = ""
    tls_advertised_address: AdvertisedAddress = ""
    kafka_listen: Annotated[
        str, AfterValidator(_address_or_default), Field(description="port for Kafka clients; empty: none")
    ] = ""
    kafka_advertised_address: AdvertisedAddress = ""
    kafka_namespace: Annotated[str, AfterValidator(_namespace)] = "public/default"
    kafka_auto_create: bool = Field(default=True, description="create topics that Kafka clients name")
    kafka_partitions: int = Field(default=1, ge=1, le=64, description="of a topic for which a client names no number")
    kafka_connections_per_host: int = Field(default=0, ge=0, description="Kafka connections from one host; 0: no limit")
    audit_file: Annotated[str, Field(description="log of refused calls and changes; empty: stderr")] = ""
    isolate_tenants: Annotated[
        bool | None,
        BeforeValidator(lambda value: None if value == "" else value),
        Field(description="Hide each tenant's names and schemas from others. If empty, true in new clusters."),
    ] = None
    jwt_issuer: Annotated[str, Field(description="identity provider whose tokens are accepted; empty: none")] = ""
    jwt_keys: Annotated[str, Field(description="its public keys: a JWKS file, or an https:// address")] = ""
    jwt_audience: Annotated[str, Field(description="what its tokens for this cluster say")] = ""
    jwt_keys_ca_file: Annotated[str, Field(description="The CA of the server at jwt_keys, if it is private.")] = ""
    jwt_keys_token_file: Annotated[str, Field(description="A file with the token that jwt_keys requires.")] = ""
    jwt_life_max_s: float = Field(default=25 * 3600.0, gt=0, description="The maximum lifetime of a token.")
    ensemble_size: int = Field(default=3, ge=1, le=16)
    write_quorum: int = Field(default=3, ge=1, le=16)
    ack_quorum: int = Field(default=2, ge=1, le=16)
    segment_bytes: Size = Field(default=64 * MIB, ge=64 * KIB, le=2 * GIB)
    segment_s: float = Field(default=3600.0, gt=0)
    cache_bytes: Size = Field(default=64 * MIB, ge=1 * MIB)
    pending_bytes: Size = Field(
        default=24 * MIB, ge=1 * MIB, description="limit for messages accepted and not yet stored, all producers"
    )
    max_message_bytes: Size = Field(default=5 * MIB, ge=1 * KIB, le=5 * MIB)
    retention_unsubscribed_s: float = Field(default=7 * 24 * 3600.0, ge=0)
    trim_interval_s: float = Field(default=5.0, gt=0)
    rest_after_s: float = Field(
        default=600.0, ge=1, description="close the log of a topic after it has been idle for this long"
    )
    stop_s: float = Field(
        default=0.0, ge=0, le=3600, description="time limit for handing topics off when it stops; 0: by their number"
    )
    balance: bool = Field(default=True, description="when elected, move shards from busy brokers to idle ones")
    balance_interval_s: float = Field(default=60.0, ge=1, description="time between two checks of the brokers' loads")
    share_after_s: float = Field(
        default=60.0, ge=1, description="when elected, wait so long before brokers that joined get their part of shards"
    )

    @model_validator(mode="after")
    def _quorums_nest(self) -> Self:
        if not self.ensemble_size >= self.write_quorum >= self.ack_quorum:
            raise ValueError(
                "quorums must nest: ensemble_size >= write_quorum >= ack_quorum "
                f"ensemble_size=`{self.ensemble_size}` write_quorum=`{self.write_quorum}` "
                f"ack_quorum=`{self.ack_quorum}`"
            )
        return self

    @model_validator(mode="after")
    def _tls_has_what_it_needs(self) -> Self:
        if self.tls_listen and not self.tls_dir:
            raise ValueError(f"tls_listen needs a certificate: set tls_dir too tls_listen=`{self.tls_listen}`")
        if self.tls_listen and is_every_interface(self.tls_host):
            raise ValueError(
                "a port on every interface needs an address that clients can connect to: set tls_advertised_address "
                f"tls_listen=`{self.tls_listen}`"
            )
        return self

    @model_validator(mode="after")
    def _identity_provider_is_complete(self) -> Self:
        named = {"jwt_issuer": self.jwt_issuer, "jwt_keys": self.jwt_keys, "jwt_audience": self.jwt_audience}
        missing = [key for key, value in named.items() if not value]
        if 0 < len(missing) < len(named):
            raise ValueError(f"an identity provider needs all three: set {' and '.join(missing)} too")
        if "://" in self.jwt_keys and not self.jwt_keys.startswith("https://"):
            raise ValueError(f"keys come from a file or by https://, so that they are not forged: got {self.jwt_keys}")
        return self

    @property
    def kafka_host(self) -> str:
        """The host by which Kafka clients reach `kafka_listen`; it may be every interface."""
        return split_address(self.kafka_advertised_address or self.advertised_address or self.kafka_listen)[0]

    @property
    def tls_host(self) -> str:
        """The host by which clients reach `tls_listen`."""
        return split_address(self.tls_advertised_address or self.advertised_address or self.tls_listen)[0]
