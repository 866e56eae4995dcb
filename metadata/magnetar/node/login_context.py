"""The TLS context of a Kafka or Pulsar port at which clients may present a certificate."""

import ssl

CLIENT_CA_REMOVED = "a CA was removed from client_ca_file: connect again with a certificate of a remaining CA"


class LoginContext(ssl.SSLContext):
    """A context that trusts the CAs for clients as they were when it was created.

    Attributes:
        is_withdrawn: Whether one of these CAs has since been removed. Python does not keep a client's intermediate
            certificates, so only a new handshake shows whether that client is still trusted.
    """

    is_withdrawn = False
