"""Reads and changes the compatibility levels and the modes of subjects. The subject "" stands for the cluster."""

from collections.abc import Collection

from magnetar.metadata.model.schema_records import RegistryMode, SubjectSettings
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.permissions import SubjectPermissions
from magnetar.schema_registry.replicated import ReplicatedSubjects
from magnetar.schema_registry.store import EffectiveSettings, SchemaStore

CONFIG = ("compatibility", "normalize")
"""The settings that Confluent's API calls the configuration, as opposed to the mode."""


def check_writable(subject: str, settings: EffectiveSettings) -> None:
    """Raises SchemaProblem if the subject is read-only."""
    if settings.mode in (RegistryMode.READONLY, RegistryMode.READONLY_OVERRIDE):
        details = f" (subject=`{subject}`)" if subject else ""
        raise SchemaProblem(RegistryCode.NOT_PERMITTED, f"the mode is read-only: set it to READWRITE first{details}")


class Configuration:
    """The settings of subjects. Methods raise SchemaProblem, RpcError or MetadataUnavailable."""

    def __init__(self, store: SchemaStore, permissions: SubjectPermissions, replicated: ReplicatedSubjects) -> None:
        self._replicated = replicated
        self._store = store
        self._permissions = permissions

    async def own(self, context: Context, subject: str) -> SubjectSettings:
        """Returns the settings that were set for this subject."""
        return await self._store.settings(self._readable(context, subject))

    async def effective(self, context: Context, subject: str) -> EffectiveSettings:
        return await self._store.effective_settings(self._readable(context, subject))

    async def update(
        self, context: Context, subject: str, values: SubjectSettings, names: Collection[str], *, dry_run: bool = False
    ) -> None:
        """Changes the given settings, which must be listed in `CONFIG`. A value of None unsets its setting.

        A caller that may only produce is allowed to request the values that already apply, because some clients do that
        before they register a schema.
        """
        if subject:
            subject = self._permissions.check(context, Rule.PRODUCE, subject)
        current = await self._store.effective_settings(subject)
        is_unchanged = all(getattr(values, name) == getattr(current, name) for name in names)
        if subject and is_unchanged and not self._permissions.allows(context, Rule.SCHEMAS, subject):
            return
        self._writable(context, subject)
        check_writable(subject, current)
        if subject and not is_unchanged:
            await self._replicated.check_changeable(subject)
        if not dry_run:
            await self._store.update_settings(subject, values, names)

    async def set_mode(self, context: Context, subject: str, mode: RegistryMode | None, *, force: bool = False) -> None:
        """Sets the mode, or unsets it if `mode` is None. Without `force`, IMPORT requires that there are no
        versions."""
        current = (await self.effective(context, subject)).mode
        if mode is current is RegistryMode.READWRITE and not self._may_write(context, subject):
            return  # Some clients request this mode before they register a schema.
        if mode is RegistryMode.IMPORT:
            context.check(Rule.OPERATE, Resource())  # An import chooses schema ids, which all tenants share.
            subject = self._readable(context, subject)
            if not force and current is not mode and await self._has_versions(subject):
                raise SchemaProblem(
                    RegistryCode.NOT_PERMITTED,
                    "schemas already exist: add force=true to import anyway; the existing schemas are kept",
                )
        elif subject and context.allows(Rule.OPERATE, Resource()):
            # Operators may change the mode of any subject, so that they can end an import that they began.
            subject = self._readable(context, subject)
        else:
            subject = self._writable(context, subject)
        if subject and mode is not current:
            await self._replicated.check_changeable(subject)
        await self._store.update_settings(subject, SubjectSettings(mode=mode), ["mode"])

    async def _has_versions(self, subject: str) -> bool:
        if subject:
            return not all(known.deleted for known in (await self._store.versions(subject)).values())
        return await anext(self._store.subjects(with_deleted=False), None) is not None

    def _readable(self, context: Context, subject: str) -> str:
        if not subject:
            context.check(Rule.DESCRIBE, Resource())
        return subject and self._permissions.check(context, Rule.DESCRIBE, subject)

    def _may_write(self, context: Context, subject: str) -> bool:
        is_admin = bool(subject) and self._permissions.allows(context, Rule.SCHEMAS, subject)
        return is_admin or context.allows(Rule.OPERATE, Resource())

    def _writable(self, context: Context, subject: str) -> str:
        if not subject:
            context.check(Rule.OPERATE, Resource())
        return subject and self._permissions.check(context, Rule.SCHEMAS, subject)
