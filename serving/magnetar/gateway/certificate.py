"""The certificate of the gateway's two ports. When its files are replaced, the next connection gets the new one."""

import logging
import math
import ssl
import time
from pathlib import Path
from typing import Any

import grpc

from magnetar.console.http.certificate_renewal import certificate_files, checked_certificate, load_renewed
from magnetar.rpc.channel import plain_pem

RETRY_S = 10.0
"""The time after which rejected files are tried again, because a certificate may have become valid."""

log = logging.getLogger("magnetar.gateway")


class Certificate:
    """The certificate and key in a folder. The constructor raises ValueError unless the folder has both."""

    def __init__(self, folder: Path) -> None:
        checked_certificate(folder)
        self._folder = folder
        self._seen = self._served = self._read()
        self._retry_at = -math.inf
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(*certificate_files(folder))

    def context(self) -> ssl.SSLContext:
        """Returns the TLS context for a new HTTP connection."""
        self._renew()
        return self._context

    def grpc_credentials(self) -> grpc.ServerCredentials:
        def current() -> Any:  # gRPC calls this in its own thread for each connection.
            self._renew()
            return grpc.ssl_server_certificate_configuration([self._served])

        return grpc.dynamic_ssl_server_credentials(current(), current)

    def _read(self) -> tuple[bytes, bytes]:
        certificate, key = certificate_files(self._folder)
        return plain_pem(key.read_bytes()), plain_pem(certificate.read_bytes())

    def _renew(self) -> None:
        """Loads the files if they have changed. The old certificate stays in use while they are not a valid pair."""
        try:
            found = self._read()
            if found != self._served and (found != self._seen or time.monotonic() >= self._retry_at):
                self._retry_at = time.monotonic() + RETRY_S
                self._seen, context = found, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                load_renewed(context, self._folder)
                self._context, self._served = context, found
        except (OSError, ValueError) as error:
            log.warning("the gateway keeps its old certificate: %s", error)
