"""Reports the members of etcd whose releases can return stale data or drop watch events.

Pure: this module does no I/O.
"""

import re
from collections.abc import Mapping

FIRST_SUPPORTED = ((3, 5, 36), (3, 6, 14), (3, 7, 1))
"""The first supported release of each series. All later series are supported."""


def is_unsupported(version: str) -> bool:
    if (numbers := re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", version)) is None:
        return False
    release = tuple(map(int, numbers.groups()))
    return release < FIRST_SUPPORTED[0] or any(release[:2] == one[:2] and release < one for one in FIRST_SUPPORTED)


def unsupported_members(versions: Mapping[str, str]) -> list[str]:
    """Returns at most one notice. `versions` has the version of the member at each endpoint."""
    old = ", ".join(f"{version} at {endpoint}" for endpoint, version in versions.items() if is_unsupported(version))
    *earlier, last = (".".join(map(str, one)) for one in FIRST_SUPPORTED)
    remedy = f"upgrade to {', '.join(earlier)}, {last} or a later release of these series"
    return [f"this release of etcd can return stale data and drop watch events: {remedy} (etcd=`{old}`)"] if old else []
