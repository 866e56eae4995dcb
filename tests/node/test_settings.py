"""Settings of the roles: the sources of values, their order, and the errors."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.node.settings import (
    BookieSettings,
    BrokerSettings,
    Listening,
    MetadataSettings,
    is_every_interface,
    is_loopback,
)
from magnetar.node.settings_loading import DEFAULT, SettingsError, load_settings, variable

MODELS: dict[str, type[Listening]] = {"metadata": MetadataSettings, "bookie": BookieSettings, "broker": BrokerSettings}


def load(role: str, *assignments: str, file: Path | None = None, **environment: str) -> Any:
    return load_settings(MODELS[role], role, assignments=assignments, file=file, environment=environment)


def refusal(role: str, *assignments: str, file: Path | None = None, **environment: str) -> str:
    with pytest.raises(SettingsError) as refused:
        load(role, *assignments, file=file, **environment)
    message = str(refused.value)
    assert "\n" not in message
    assert not {"pydantic", "Input should", "Value error", "validation", "Field"} & {
        words for words in ("pydantic", "Input should", "Value error", "validation", "Field") if words in message
    }
    return message


def test_the_command_goes_before_the_environment_before_the_file_before_the_default(tmp_path: Path) -> None:
    file = tmp_path / "broker.toml"
    file.write_text('id = "of-file"\ncluster = "of-file"\nlease_s = 1\nsegment_s = 2.5\n')
    loaded = load(
        "broker",
        "id=of-set",
        file=file,
        MAGNETAR_BROKER__ID="of-environment",
        MAGNETAR_BROKER__CLUSTER="of-environment",
        MAGNETAR_BOOKIE__NO_SUCH_KEY="another role's",
    )
    settings = loaded.settings
    assert (settings.id, settings.cluster, settings.lease_s, settings.segment_s) == (
        "of-set", "of-environment", 1.0, 2.5,
    )  # fmt: skip
    assert settings.ack_quorum == 2
    sources = {key: source for key, _, source in loaded.table()}
    assert sources["id"] == "--set"
    assert sources["cluster"] == "MAGNETAR_BROKER__CLUSTER"
    assert sources["lease_s"] == str(file)
    assert sources["ack_quorum"] == DEFAULT
    assert set(sources) == set(BrokerSettings.model_fields)


def test_a_file_that_was_saved_on_windows_is_read(tmp_path: Path) -> None:
    file = tmp_path / "broker.toml"
    file.write_bytes(b'\xef\xbb\xbfid = "b"\r\nlease_s = 1\r\n')
    assert load("broker", file=file).settings.lease_s == 1


def test_the_last_of_two_assignments_counts_and_a_value_may_hold_an_equals_sign() -> None:
    assert load("bookie", "id=a", "data_dir=/x", "id=b", "rack=row=3").settings.id == "b"
    assert load("bookie", "id=a", "data_dir=/x", "rack=row=3").settings.rack == "row=3"


def test_an_unknown_key_is_refused_from_every_source_and_the_nearest_one_named(tmp_path: Path) -> None:
    file = tmp_path / "broker.toml"
    file.write_text('id = "b"\nsegment_byte = 1\n')
    assert "segment_byte" in (message := refusal("broker", file=file))
    assert "did you mean segment_bytes?" in message
    assert str(file) in message
    assert "did you mean segment_bytes?" in refusal("broker", "id=b", "segment-bytes=1")
    message = refusal("broker", "id=b", MAGNETAR_BROKER__SEGMENT_BYTS="1")
    assert "MAGNETAR_BROKER__SEGMENT_BYTS" in message
    assert "did you mean segment_bytes?" in message
    assert "valid settings are" in refusal("broker", "id=b", "xyzzy=1")
    assert "two underscores" in refusal("broker", "id=b", MAGNETAR_BROKER_ID="c")


def test_a_missing_value_is_reported_with_all_ways_to_set_it() -> None:
    message = refusal("bookie", "data_dir=/x")
    assert message.startswith("id is required")
    assert "--set id=" in message
    assert variable("bookie", "id") == "MAGNETAR_BOOKIE__ID"
    assert "MAGNETAR_BOOKIE__ID" in message
    assert refusal("bookie", "id=b").startswith("data_dir is required")
    assert refusal("metadata").startswith("data_dir is required")


@pytest.mark.parametrize(
    ("assignment", "words"),
    [
        ("id=a/b", "letters, digits"),
        ("id=", "letters, digits"),
        ("id=" + "x" * 250, "249"),
        ("segment_bytes=many", "whole number"),
        ("segment_bytes=2Mibble", "such as 64MiB"),
        ("segment_bytes=" + "9" * 400 + "MB", "such as 64MiB"),
        ("segment_bytes=1kB", "at least 65536"),
        ("segment_bytes=1.5", "whole number"),
        ("segment_bytes=1", "at least 65536"),
        ("lease_s=soon", "must be a number"),
        ("lease_s=nan", "must be a number"),
        ("lease_s=0.05", "at least 0.1"),
        ("segment_s=0", "more than 0"),
        ("ensemble_size=17", "at most 16"),
        ("new_cluster=perhaps", "true or false"),
        ("listen=7650", "host:port"),
        ("listen=:7650", "host:port"),
        ("listen=::1:7650", "such as [::1]:7650"),
        ("listen=a:65536", "65535"),
        ("listen=a:٣", "65535"),
        ("advertised_address=0.0.0.0:1", "name this host"),
        ("advertised_address=http://a:7650/", "such as a:7650"),
        ("metadata=localhost:2379", "etcd://"),
        ("metadata=etcd://", "host:port"),
        ("metadata=etcd://a:1,", "host:port"),
        ("metadata=etcd://a:0", "port"),
        ("metadata=etcd://a:1,::1", "such as [::1]:2379"),
        ("ack_quorum=4", "quorums must satisfy"),
    ],
)
def test_a_value_that_does_not_fit_is_refused_with_what_would(assignment: str, words: str) -> None:
    message = refusal("broker", "id=b", assignment)
    assert words in message
    if not assignment.startswith("ack_quorum"):
        assert message.startswith(assignment.partition("=")[0])
        assert "from=`--set`" in message


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [("2MiB", 2 << 20), ("10MB", 10_000_000), ("1GB", 10**9), ("1.5 GiB", 3 << 29), ("65536", 65_536)],
)
def test_a_size_may_have_a_unit(tmp_path: Path, text: str, size_bytes: int) -> None:
    assert load("broker", "id=b", f"segment_bytes={text}").settings.segment_bytes == size_bytes
    assert load("broker", "id=b", MAGNETAR_BROKER__SEGMENT_BYTES=text).settings.segment_bytes == size_bytes
    (tmp_path / "broker.toml").write_text(f'id = "b"\nsegment_bytes = "{text}"\ncache_bytes = 1048576\n')
    settings = load("broker", file=tmp_path / "broker.toml").settings
    assert (settings.segment_bytes, settings.cache_bytes) == (size_bytes, 1 << 20)


def test_a_directory_has_a_name_and_its_home_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "must name a directory" in refusal("bookie", "id=b", "data_dir=")
    monkeypatch.setenv("HOME", "/home/user")
    assert load("bookie", "id=b", "data_dir=~/data").settings.data_dir == Path("/home/user/data")


def test_a_port_with_tls_needs_a_certificate_and_an_address_for_clients() -> None:
    assert "set tls_dir too" in refusal("broker", "id=b", "tls_listen=a:7750")
    assert "set tls_advertised_address" in refusal("broker", "id=b", "tls_dir=/x", "tls_listen=0.0.0.0:7750")
    assert load("broker", "id=b", "tls_dir=/x", "tls_listen=a:7750").settings.tls_host == "a"
    advertised = load("broker", "id=b", "tls_dir=/x", "tls_listen=0.0.0.0:7750", "advertised_address=b:7650")
    assert advertised.settings.tls_host == "b"


def test_a_server_with_a_port_for_servers_has_a_plain_one_only_if_it_is_named() -> None:
    secure = ("tls_dir=/x", "internal_listen=a:7960")
    assert load("bookie", "id=b", "data_dir=/d", *secure).settings.listen == ""
    assert load("bookie", "id=b", "data_dir=/d", *secure).settings.http_address == "a:7961"
    assert load("bookie", "id=b", "data_dir=/d", *secure, "listen=a:7660").settings.listen == "a:7660"
    assert "a server needs a port" in refusal("bookie", "id=b", "data_dir=/d", "listen=")
    assert "set tls_dir too" in refusal("bookie", "id=b", "data_dir=/d", "internal_listen=a:7960")
    assert "set advertised_address" in refusal("broker", "id=b", "tls_dir=/x", "internal_listen=0.0.0.0:7850")
    assert "etcds:// needs a certificate" in refusal("broker", "id=b", "metadata=etcds://a:2381")


def test_a_bookie_is_writable_again_below_where_it_becomes_read_only() -> None:
    assert "writable_at must be below" in refusal("bookie", "id=b", "data_dir=/x", "read_only_at=0.5")


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"id =", "not TOML"),
        (b"id = \xff", "not UTF-8"),
        (b"[broker]\nid = 'b'", "remove [broker]"),
        (b"id = 5", "must be text"),
        (b"id = ['b']", "must be text"),
        (b"#" * (1 << 20) + b"#", "larger than"),
    ],
)
def test_a_file_that_cannot_be_used_is_named(tmp_path: Path, content: bytes, words: str) -> None:
    file = tmp_path / "settings.toml"
    file.write_bytes(content)
    message = refusal("broker", file=file)
    assert words in message
    assert str(file) in message


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    assert "no such file" in refusal("broker", file=tmp_path / "absent")
    assert "is a directory" in refusal("broker", file=tmp_path)


def test_an_assignment_without_an_equals_sign_is_refused() -> None:
    assert "--set needs key=value" in refusal("broker", "id")


@pytest.mark.slow
@given(
    st.sampled_from(sorted(MODELS)), st.dictionaries(st.sampled_from(sorted(BookieSettings.model_fields)), st.text())
)
def test_any_value_is_accepted_or_refused(role: str, values: dict[str, str]) -> None:
    with suppress(SettingsError):
        load(role, *(f"{key}={value}" for key, value in values.items()))


def test_http_uses_the_next_port_by_default() -> None:
    assert load("broker", "id=b").settings.http_address == "127.0.0.1:7651"
    assert load("broker", "id=b", "listen=[::1]:80").settings.http_address == "[::1]:81"
    assert load("broker", "id=b", "listen=127.0.0.1:0").settings.http_address == "127.0.0.1:0"
    assert "set http_listen too" in refusal("broker", "id=b", "listen=127.0.0.1:65535")
    assert load("broker", "id=b", "http_listen=127.0.0.1:9").settings.http_address == "127.0.0.1:9"


def test_hosts_that_only_this_machine_or_that_nobody_can_reach_are_known_in_every_form() -> None:
    assert all(map(is_loopback, ["127.0.0.9", "127.1", "localhost", "[::1]", "[0:0::1]", "[::ffff:127.0.0.1]"]))
    assert not any(map(is_loopback, ["10.0.0.1", "0.0.0.0", "[::]", "127.example.com", "broker-1"]))
    assert all(map(is_every_interface, ["0.0.0.0", "0", "[::]", "[0::0]", "[::ffff:0.0.0.0]"]))
    assert not any(map(is_every_interface, ["127.0.0.1", "[::1]", "localhost", "0.example.com"]))


def test_an_identity_provider_needs_its_keys_by_a_safe_way_and_an_audience() -> None:
    assert "set jwt_keys and jwt_audience too" in refusal("broker", "id=b", "jwt_issuer=https://id.example")
    named = ("id=b", "jwt_issuer=https://id.example", "jwt_audience=production")
    assert "a file or an https:// URL" in refusal("broker", *named, "jwt_keys=http://id.example/keys")
    assert load("broker", *named, "jwt_keys=/etc/keys.json").settings.jwt_life_max_s == 90_000


def test_a_short_lease_that_the_first_release_accepted_is_raised_to_the_minimum():
    assert load("broker", "id=b", "lease_s=0.2").settings.lease_s == 0.5
