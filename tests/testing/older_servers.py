"""Makes a broker store or understand only what one of 0.6.0 does below feature level 12.

Such data survives an upgrade, and such a broker may be the peer of a new one.
"""

from magnetar.broker.geo import subscription_exchange
from magnetar.shard.geo.peer import PeerConnection


def restore_without_former_shards(patch):
    patch.setattr("magnetar.broker.undo.restore_task._with_former_shards", lambda new, _old: new)
    patch.setattr("magnetar.broker.undo.reused_names.former_shards.can_merge", lambda _topic: False)


def copy_without_original_ids(patch):
    patch.setattr("magnetar.shard.geo.identity.identified", lambda pieces, *_: pieces)


def change_responses(patch, method, **fields):
    """Sets these fields in a peer's responses to the method."""
    call = PeerConnection.call

    async def changed(self, name, *arguments, **options):
        response = await call(self, name, *arguments, **options)
        for field, value in fields.items() if name == method else ():
            setattr(response, field, value)
        return response

    patch.setattr(PeerConnection, "call", changed)


def ignore_in_subscriptions(patch, **defaults):
    """Replaces these fields of every subscription that a peer sends."""
    decode = subscription_exchange._from_messages
    patch.setattr(
        subscription_exchange, "_from_messages", lambda sent: [one._replace(**defaults) for one in decode(sent)]
    )
