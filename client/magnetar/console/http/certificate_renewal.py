"""The certificate of the console. When its files are replaced, the next connection gets the new one."""

from __future__ import annotations

import asyncio
import logging
import ssl
from pathlib import Path

READ_S = 10.0

log = logging.getLogger("magnetar.console.certificate_renewal")


def certificate_files(folder: Path) -> tuple[Path, Path]:
    return folder / "tls.crt", folder / "tls.key"


def checked_certificate(folder: Path) -> None:
    """Raises ValueError unless the folder has a certificate and its key."""
    try:
        # Pass an empty password, or OpenSSL would prompt on the terminal for an encrypted key.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(*certificate_files(folder), password="")
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
        raise ValueError(
            f"cannot use the certificate: {reason.lower().replace('_', ' ')}: name the folder with tls.crt and "
            f"tls.key: folder=`{folder}`"
        ) from None


async def renew(context: ssl.SSLContext, folder: Path) -> None:
    """Reloads the certificate when its files change, until cancelled.

    If certificate and key do not match because they are only partly written, the old certificate stays in use.
    """
    known = _written(folder)
    while True:
        await asyncio.sleep(READ_S)
        found = _written(folder)
        if found == known:
            continue
        known = found
        try:
            checked_certificate(folder)
            context.load_cert_chain(*certificate_files(folder), password="")
        except (OSError, ValueError) as error:
            log.warning("the console keeps its old certificate: %s", error)


def _written(folder: Path) -> list[int]:
    """Returns the modification time of each file, or an empty list while a file is being replaced."""
    try:
        return [file.stat().st_mtime_ns for file in certificate_files(folder)]
    except OSError:
        return []
