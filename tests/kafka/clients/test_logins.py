"""Debian's librdkafka and the Java clients log in with SASL, with and without TLS."""

from pathlib import Path

import fetching
import pytest

from testing.programs import run
from testing.secured_kafka import broker, ca, token, user

__all__ = ["broker", "ca", "token"]

PROGRAM = Path(__file__).parent / "programs/LogIn.java"


@pytest.mark.parametrize("protocol", ["SASL_SSL", "SASL_PLAINTEXT"])
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
async def test_kcat_logs_in_and_reads_what_it_wrote(bootstrap, token, ca, protocol, mechanism):
    settings = {
        "security.protocol": protocol,
        "ssl.ca.location": ca,
        "sasl.mechanism": mechanism,
        "sasl.username": user(token),
        "sasl.password": token,
    }
    kcat = ("kcat", "-b", bootstrap, "-t", "app-1", *(f"-X{name}={value}" for name, value in settings.items()))
    await run(*kcat, "-P", stdin="hello")
    assert await run(*kcat, "-C", "-e", "-q") == "hello\n"


@pytest.mark.parametrize("package", ["kafka-clients:2.1.1", "kafka-clients:3.9.2", "kafka-tools:4.4.0"])
async def test_java_logs_in_and_continues_from_an_offset_with_a_leader_epoch(bootstrap, token, ca, package):
    classes = f"{fetching.jars(f'org.apache.kafka:{package}', 'org.slf4j:slf4j-nop:1.7.36')}/*"
    store = ca.parent / "trusted.jks"
    await run("keytool", "-importcert", "-noprompt", "-file", ca, "-keystore", store, "-storepass", "password")
    # The SASL of this old client needs a method that Java 24 has disabled.
    java = fetching.conda_java("openjdk=21") if package == "kafka-clients:2.1.1" else "java"
    output = await run(java, "-Xmx256m", "-cp", classes, PROGRAM, bootstrap, store, user(token), token)
    assert output.split() == ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]
