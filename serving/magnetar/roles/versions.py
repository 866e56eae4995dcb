"""Checks whether this version supports a cluster's feature level."""

from __future__ import annotations

from magnetar.metadata.model.levels import NEWEST_LEVEL


def level_blocker(level: int) -> list[str]:
    """Returns the reasons why this version must not run at this feature level, or an empty list if it may."""
    if level <= NEWEST_LEVEL:
        return []
    return [
        f"the cluster's level is {level}, and this version knows up to {NEWEST_LEVEL}: there is no way back to it, "
        "install a newer one"
    ]
