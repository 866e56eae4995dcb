"""Converts between Kafka's user names and principals. Each principal has exactly one user name.

Tools compare what they have created with what they list, so a second name for the same principal is rejected.

Pure: this module does no I/O.
"""

from magnetar.auth.grants import checked_principal
from magnetar.node.authorization import ANONYMOUS
from magnetar.wire.names import InvalidName, check_name

ANONYMOUS_USER = "ANONYMOUS"
TOKEN = "token:"


def user_of(principal: str) -> str:
    """Returns the Kafka user name of a principal."""
    if principal == ANONYMOUS:
        return ANONYMOUS_USER
    name = principal.removeprefix(TOKEN)
    return name if name != ANONYMOUS_USER and _is_token_name(name) else principal


def principal_of(user: str) -> str:
    """Returns the principal that a Kafka user name stands for. Raises InvalidName."""
    if user == ANONYMOUS_USER:
        return ANONYMOUS
    if _is_token_name(user):
        return TOKEN + user
    if user.startswith(("user:", "group:", "cert:", TOKEN)) and user_of(checked_principal(user)) == user:
        return user
    raise InvalidName(
        "invalid user name: use the name of one token, user:SUBJECT or group:NAME of the identity provider, cert:NAME "
        f"for the common name of a certificate, or {ANONYMOUS_USER} (user=`{ascii(user[:100])[1:-1]}`)"
    )


def _is_token_name(name: str) -> bool:
    try:
        check_name("token", name)
    except InvalidName:
        return False
    return True
