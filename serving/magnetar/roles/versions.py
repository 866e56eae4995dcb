"""What this version can serve."""

from __future__ import annotations

from magnetar.metadata.model.levels import NEWEST_LEVEL


def level_blocker(level: int) -> list[str]:
    """Why servers of this version must not run in a cluster of this level; empty: they may."""
    if level <= NEWEST_LEVEL:
        return []
    return [
        f"the cluster's level is {level}, and this version knows up to {NEWEST_LEVEL}: there is no way back to it, "
        "install a newer one"
    ]
