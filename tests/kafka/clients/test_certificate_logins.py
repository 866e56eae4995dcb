"""Kafka's Java client logs in with a certificate. `auth/test_client_certificates.py` has the other clients."""

from pathlib import Path

import fetching
import pytest

from testing.client_certificates import certified
from testing.programs import run

__all__ = ["certified"]

PROGRAM = Path(__file__).parent / "programs/CertificateLogIn.java"


@pytest.mark.parametrize("protocol", ["TLSv1.3", "TLSv1.2"])
async def test_java_logs_in_with_a_certificate(certified, protocol):
    classes = f"{fetching.jars('org.apache.kafka:kafka-clients:3.9.2', 'org.slf4j:slf4j-nop:1.7.36')}/*"
    store = certified.app / "store.pem"
    store.write_text((certified.app / "tls.key").read_text() + (certified.app / "tls.crt").read_text())
    arguments = certified.kafka_address, certified.ca, store, protocol
    output = await run("java", "-Xmx256m", "-cp", classes, PROGRAM, *arguments)
    assert output.split() == ["TopicAuthorizationException", "hello"]
