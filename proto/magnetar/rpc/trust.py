"""Builds the TLS context with which Python's `ssl` module verifies a server, so that it accepts what gRPC accepts."""

import ssl
from os import PathLike


def trusting(roots: bytes = b"", *, file: str | PathLike[str] | None = None) -> ssl.SSLContext:
    """Returns a context that trusts these PEM certificates or this file, or the system's CAs if neither is given.

    The context verifies the chain, the host name and the dates. Unlike Python's default, it accepts chains without key
    identifiers and CAs without a key usage, which `openssl req -x509` and older Kubernetes clusters create.

    Raises:
        OSError: The certificates cannot be read.
    """
    # `ssl` rejects non-ASCII characters, even in comments.
    context = ssl.create_default_context(cafile=file or None, cadata=roots.decode("ascii", "ignore") or None)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The trusted CA may be an intermediate one.
    return context
