"""Decides how a cluster's copy of a schema subject changes when it is compared with the peer's copy.

Subjects change only at the primary, and the standby normally takes over whatever the primary has. After `enable` and
after a failover, however, the standby may have versions that the primary has never seen. The clusters then *merge*
first: each adds the versions that it lacks, and neither removes any. The standby starts to follow once the primary has
all of its versions.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from magnetar.metadata.model.schema_records import SubjectSettings, SubjectVersion


@dataclass(frozen=True, slots=True)
class Subject:
    """A subject in one cluster. A subject that does not exist has no versions and no settings."""

    versions: Mapping[int, SubjectVersion] = field(default_factory=dict)
    settings: SubjectSettings = field(default_factory=SubjectSettings)


def conflicting_version(own: Subject, peer: Subject) -> int:
    """Returns the first version that has different schemas in the two clusters, or 0 if there is none."""
    both = own.versions.keys() & peer.versions.keys()
    return min((one for one in both if own.versions[one].schema_id != peer.versions[one].schema_id), default=0)


def merged(own: Subject, peer: Subject) -> Subject:
    """Returns `own` with the versions that only the peer has. A subject with a conflict stays as it is."""
    if conflicting_version(own, peer):
        return own
    return Subject({**peer.versions, **own.versions}, peer.settings if own == Subject() else own.settings)


def is_contained(own: Subject, peer: Subject) -> bool:
    """Returns whether the peer has all versions of `own`, so that following the peer loses none of them."""
    return own.versions.keys() <= peer.versions.keys() and not conflicting_version(own, peer)


def without_withdrawn(standby: Mapping[str, Subject], primary: Mapping[str, Subject]) -> dict[str, Subject]:
    """Returns the standby's subjects without the conflicting versions that an operator has deleted at the standby."""

    def kept(own: Subject, other: Subject) -> Subject:
        return Subject(
            {
                number: version
                for number, version in own.versions.items()
                if not version.deleted or other.versions.get(number, version).schema_id == version.schema_id
            },
            own.settings,
        )

    return {name: kept(subject, primary.get(name, Subject())) for name, subject in standby.items()}
