"""Lets clients log in with certificates of a CA that serves only this purpose.

Such a certificate proves the principal `cert:NAME` and nothing else. Whatever else it claims, its holder is no server,
no operator and no user of a token, because those have other prefixes and other CAs.
"""

import ssl
from functools import lru_cache
from typing import NamedTuple

from magnetar.node.authorization import CERTIFICATE_PREFIX, TokenProblem
from magnetar.node.certificates import authorities_in, facts_of, trust_path

NAME_CHARACTERS_MAX = 250
HOLDERS_CACHED_MAX = 4096


class Holder(NamedTuple):
    """Who a client's certificate belongs to. `serial` is hexadecimal, as `openssl x509 -serial` prints it."""

    principal: str
    serial: str
    ends_us: int


@lru_cache(HOLDERS_CACHED_MAX)
def holder_of(chain: bytes) -> Holder:
    """Reads the first certificate of a chain that a handshake has verified. Raises TokenProblem.

    The name is the certificate's common name. Of several, as in `CN=Ann,CN=Users,DC=corp`, it is the most specific one,
    which is encoded last. A certificate without a common name needs a single URI, or else a single host.
    """
    try:
        facts = facts_of(chain)
    except ValueError:
        raise TokenProblem("the client's certificate cannot be parsed: issue another one") from None
    names = facts.common_names[-1:] or facts.identities or facts.hosts
    if len(names) != 1 or not 0 < len(names[0]) <= NAME_CHARACTERS_MAX or not names[0].isprintable():
        raise TokenProblem(
            f"the client's certificate does not name one client: issue it with a common name (serial=`{facts.serial}`)"
        )
    return Holder(CERTIFICATE_PREFIX + names[0], facts.serial, int(facts.ends.timestamp() * 1e6))


def are_related(client_roots: bytes, cluster_roots: bytes) -> bool:
    """Returns whether a certificate can be valid for both sets of CAs, because they share a key or sign each other."""
    clients, cluster = authorities_in(client_roots), authorities_in(cluster_roots)
    return (
        not set(clients.values()).isdisjoint(cluster.values())
        or any(trust_path(one + client_roots, cluster_roots) for one in clients)
        or any(trust_path(one + cluster_roots, client_roots) for one in cluster)
    )


def ask_for_certificates(context: ssl.SSLContext, client_roots: bytes) -> None:
    """Makes a server's context accept clients without a certificate, and clients with one from these CAs."""
    context.load_verify_locations(cadata=client_roots.decode("ascii", "ignore"))
    context.verify_mode = ssl.CERT_OPTIONAL
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The file may have only an intermediate CA.
