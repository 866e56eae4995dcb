"""Changes the record that has the access mode and the rule for group ACLs."""

from collections.abc import Callable

from magnetar.auth.authorizer import AccessView
from magnetar.catalog.updates import RecordUpdater
from magnetar.metadata.model.access_codec import decode_settings, encode_settings
from magnetar.metadata.model.access_records import AccessSettings
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore


async def change_settings(
    store: MetadataStore, keyspace: Keyspace, view: AccessView, change: Callable[[AccessSettings], AccessSettings]
) -> None:
    """Applies `change`, and waits until this broker follows the result. Raises RpcError or MetadataUnavailable.

    If the record is lost or damaged, the change starts from the settings that this broker applies.
    """

    def decoded(data: bytes) -> AccessSettings | DamagedRecord:
        try:
            return decode_settings(data)
        except DamagedRecord as damage:
            return damage

    def encoded(settings: AccessSettings | DamagedRecord) -> bytes:
        assert isinstance(settings, AccessSettings)
        return encode_settings(settings)

    def changed(stored: AccessSettings | DamagedRecord | None) -> AccessSettings:
        return change(stored if isinstance(stored, AccessSettings) else AccessSettings(view.mode, view.group_acls))

    updater = RecordUpdater(store, keyspace, "setting", decoded, encoded, None)
    _, revision = await updater.update(keyspace.access_mode(), "access", changed)
    await view.applied(revision)
