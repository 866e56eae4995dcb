"""The software version, and the check for which side of a connection is too old.

VERSION increases with each change to a protocol or a storage format. The package, `magnetar --version` and every
registration take it from this module, and the changelog lists it.

Pure: this module does no I/O.
"""

VERSION = "0.7.0.dev0"


def too_old(caller: str, theirs: tuple[int, int], server: str, ours: tuple[int, int]) -> str:
    """Returns a message that says which side must be upgraded, or "" if both support a common protocol version.

    Args:
        theirs: The oldest and the newest protocol version of the caller.
        ours: The oldest and the newest protocol version of this server.
    """
    if theirs[1] < ours[0]:
        problem = f"the {caller} is too old for this {server}: upgrade it to {VERSION}"
    elif theirs[0] > ours[1]:
        problem = f"this {server} is too old for the {caller}: upgrade it from version {VERSION}"
    else:
        return ""
    return f"{problem} ({caller}=`{theirs[0]}-{theirs[1]}` {server}=`{ours[0]}-{ours[1]}`)"
