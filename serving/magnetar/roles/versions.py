"""Checks whether this version supports a cluster's feature level."""

from __future__ import annotations

from magnetar.metadata.model.levels import NEWEST_LEVEL


def level_blocker(level: int) -> list[str]:
    """Returns the reasons why this version must not run at this feature level, or an empty list if it may."""
    if level <= NEWEST_LEVEL:
        return []
    return [
        f"the cluster's feature level is {level}, but this version supports only up to {NEWEST_LEVEL}: the level "
        "cannot be lowered, so install a newer version"
    ]
