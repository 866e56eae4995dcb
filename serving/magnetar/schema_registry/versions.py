"""Selects among the versions of a subject, with Confluent's error codes. The functions raise SchemaProblem.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from typing import TypeAlias

from magnetar.metadata.model.schema_records import SCHEMA_ID_MAX, SubjectVersion
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem

Versions: TypeAlias = Mapping[int, SubjectVersion]
"""Versions by number, in ascending order."""

VERSIONS_MAX = 1_000
"""Maximum number of versions of a subject, including deleted versions."""


class VersionTaken(SchemaProblem):
    """A new version cannot have the number that the caller has asked for."""


def active(versions: Versions) -> dict[int, SubjectVersion]:
    """Returns the versions that are not deleted."""
    return {number: known for number, known in versions.items() if not known.deleted}


def visible(
    subject: str, versions: Versions, *, with_deleted: bool, no_subject: RegistryCode = RegistryCode.NO_SUBJECT
) -> dict[int, SubjectVersion]:
    """Returns the subject's versions, with the deleted ones if requested. Raises SchemaProblem if there are none."""
    found = dict(versions) if with_deleted else active(versions)
    if not found:
        raise SchemaProblem(no_subject, f"there is no such subject (subject=`{subject}`)")
    return found


def select_version(
    subject: str,
    versions: Versions,
    version: int,
    *,
    with_deleted: bool = False,
    no_subject: RegistryCode = RegistryCode.NO_SUBJECT,
) -> int:
    """Returns the number of an existing version, where 0 selects the latest."""
    found = visible(subject, versions, with_deleted=with_deleted, no_subject=no_subject)
    if version and version not in found:
        raise SchemaProblem(
            RegistryCode.NO_VERSION, f"the subject has no such version (subject=`{subject}` version=`{version}`)"
        )
    return version or max(found)


def check_capacity(subject: str, versions: Versions) -> None:
    if len(versions) >= VERSIONS_MAX or SCHEMA_ID_MAX in versions:
        raise SchemaProblem(
            RegistryCode.INVALID_VERSION,
            f"a subject may have at most {VERSIONS_MAX} versions: delete some permanently (subject=`{subject}`)",
        )


def next_version(subject: str, versions: Versions, wanted: int) -> int:
    """Returns the number of a new version, which must equal `wanted` unless that is 0."""
    check_capacity(subject, versions)
    number = max(versions, default=0) + 1
    if wanted not in (0, number):
        raise VersionTaken(
            RegistryCode.INVALID_SCHEMA, f"the next version is {number}: omit `version` (version=`{wanted}`)"
        )
    return number


def select_for_deletion(
    subject: str, versions: Versions, version: int | None, *, permanent: bool
) -> dict[int, SubjectVersion]:
    """Returns the versions to delete: one version, or all if `version` is None."""
    is_deleted = not active(versions) if version is None else version in versions and versions[version].deleted
    if versions and is_deleted and not permanent:
        code = RegistryCode.SUBJECT_DELETED if version is None else RegistryCode.VERSION_DELETED
        what = "subject" if version is None else "version"
        raise SchemaProblem(code, f"there is no such {what}: it is already soft-deleted (subject=`{subject}`)")
    if version is None:
        selected = visible(subject, versions, with_deleted=permanent)
    else:
        number = select_version(subject, versions, version, with_deleted=permanent)
        selected = {number: versions[number]}
    if permanent and active(selected):
        code = RegistryCode.SUBJECT_NOT_DELETED if version is None else RegistryCode.VERSION_NOT_DELETED
        raise SchemaProblem(
            code, f"only soft-deleted versions can be removed: delete without `permanent` first (subject=`{subject}`)"
        )
    return selected
