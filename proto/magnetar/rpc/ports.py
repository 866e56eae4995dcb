"""Tries to connect to a server's port, and explains a failure. Only a TLS handshake is sent, if anything."""

import asyncio
import socket
import ssl

from magnetar.rpc.address import split_address

CONNECT_S = 8.0
"""Long enough for a lookup while the first name server is down."""
OTHER_HOST = frozenset({62, 64})
"""OpenSSL's codes for a certificate that does not have the name, or the IP address, of the host."""


async def why_unreachable(address: str, tls: ssl.SSLContext | None, timeout_s: float = CONNECT_S) -> str:
    """Returns why the port cannot be used, with the remedy, or "" if it can be used."""
    host, port = split_address(address)
    firewall = f"open port {port} in the firewall"
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(host.strip("[]"), port, ssl=tls)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in OTHER_HOST:
            return f"its certificate is for another name: issue one with --host {host.strip('[]')}"
        return f"its certificate is not trusted: issue one with the cluster's CA (cause=`{error.verify_message}`)"
    except ssl.SSLError as error:
        return f"the TLS handshake failed: check that this is the server's TLS port (cause=`{error.reason}`)"
    except socket.gaierror, UnicodeError:
        return f"the name {host} cannot be resolved: add it to DNS, or use another address"
    except TimeoutError:
        return f"the port is closed or the host is down: {firewall}"
    except OSError as error:
        return f"the port is closed: {firewall}, and listen on an interface that others reach (cause=`{error}`)"
    writer.transport.abort()
    return ""
