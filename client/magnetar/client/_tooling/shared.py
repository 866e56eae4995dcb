"""What the shared clients of this process have declared."""

from magnetar.client.app._client import declared_schemas

__all__ = ["declared_schemas"]
