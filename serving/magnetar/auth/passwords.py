"""The passwords of SCRAM users, which Kafka's tools manage.

A user's password for one SCRAM mechanism is stored as a token that has the user's name. The user therefore has the
principal `token:NAME`, and operators list and revoke passwords like other tokens. Such a token differs in three ways:

1. Its id is derived from the name and the mechanism, because a client that logs in sends no id.
2. It has no digest, because the cluster never sees the password. It can be used only with its SCRAM mechanism.
3. It does not expire.

Pure: this module does no I/O.
"""

import hashlib
import re

from magnetar.auth.static_tokens import ID_BYTES, PREFIX
from magnetar.metadata.model.access_records import ScramKeys, TokenRecord

NEVER_US = 253_370_764_800_000_000
"""The expiry time in a password's record, which is the first day of the year 9999."""

PASSWORD_ID_BYTES = 10

_NO_KEYS = ScramKeys(b"", 0, b"", b"")
_TOKEN_USER = re.compile(f"{PREFIX}|[0-9a-f]{{{2 * ID_BYTES}}}(_|$)")


def names_token(user: str) -> bool:
    """Returns whether a SCRAM user name is the beginning of a token, with or without the token's prefix."""
    return _TOKEN_USER.match(user) is not None


def password_id(user: str, algorithm: str) -> str:
    """Returns the token id of the user's password. `algorithm` is "sha256" or "sha512"."""
    return hashlib.sha256(f"{algorithm} {user}".encode()).digest()[:PASSWORD_ID_BYTES].hex()


def new_password(user: str, algorithm: str, keys: ScramKeys, created_by: str, created_us: int) -> TokenRecord:
    return TokenRecord(
        token_id=password_id(user, algorithm),
        name=user,
        expires_us=NEVER_US,
        digest=b"",
        scram_sha_256=keys if algorithm == "sha256" else _NO_KEYS,
        scram_sha_512=keys if algorithm == "sha512" else _NO_KEYS,
        created_by=created_by,
        created_us=created_us,
    )
