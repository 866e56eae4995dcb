"""How Java's Kafka clients say who they are, with the files of a context."""

from __future__ import annotations

from magnetar.client._transport.contexts import PathLike, client_context

LOGIN = "org.apache.kafka.common.security.scram.ScramLoginModule"


def kafka_options(context: PathLike | None) -> dict[str, str]:
    """Their settings; none without a token and a CA. A token goes by SCRAM, which does not send it.

    Raises InvalidArgument, OSError.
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
