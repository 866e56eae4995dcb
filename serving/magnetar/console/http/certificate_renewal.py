"""The certificate of the console. When its files are replaced, the next connection gets the new one."""

import asyncio
import logging
import ssl
from pathlib import Path

from magnetar.rpc.certificate_check import certificate_problems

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
            f"cannot use the certificate: {reason.lower().replace('_', ' ')}; specify the folder that contains "
            f"tls.crt and tls.key (folder=`{folder}`)"
        ) from None


def load_renewed(context: ssl.SSLContext, folder: Path) -> None:
    """Loads a renewed certificate. Raises ValueError or OSError, with `context` unchanged, if it is not valid now."""
    checked_certificate(folder)
    if problems := certificate_problems(*certificate_files(folder)):
        raise ValueError(problems["dates"])
    context.load_cert_chain(*certificate_files(folder), password="")


async def renew(context: ssl.SSLContext, folder: Path) -> None:
    """Reloads the certificate when its files change, until cancelled.

    The old certificate stays in use while the files are only partly written or the new certificate is not valid.
    """
    loaded = reported = _written(folder)
    while True:
        await asyncio.sleep(READ_S)
        found = _written(folder)
        if found == loaded:
            continue
        try:
            load_renewed(context, folder)
            loaded = found
        except (OSError, ValueError) as error:
            if found != reported:
                log.warning("the console keeps its old certificate: %s", error)
            reported = found


def _written(folder: Path) -> list[int]:
    """Returns the modification time of each file, or an empty list while a file is being replaced."""
    try:
        return [file.stat().st_mtime_ns for file in certificate_files(folder)]
    except OSError:
        return []
