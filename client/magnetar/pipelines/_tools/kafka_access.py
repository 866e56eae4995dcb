"""Derives the security settings of Java Kafka clients from the files of a context."""

from magnetar.client._tooling.connections import PathLike, client_context

LOGIN = "org.apache.kafka.common.security.scram.ScramLoginModule"


def kafka_options(context: PathLike | None) -> dict[str, str]:
    """Returns the Kafka client settings for a context. They are empty if it has neither a token nor a CA.

    A token is used through SCRAM, which does not transmit it. Raises InvalidArgument or OSError.
    """
    found = client_context(context)
    options: dict[str, str] = {}
    if found.ca is not None:
        options |= {
            "security.protocol": "SSL",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.certificates": found.ca.path.read_text(),
        }
    if found.token_file is not None:
        token = found.token_file.path.read_text().strip()
        name = "_".join(token.split("_")[:2])
        options |= {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.jaas.config": f'{LOGIN} required username="{name}" password="{token}";',
        }
    return options
