from pydantic import BaseModel, PositiveInt

from magnetar.integrations.django import Outbox


class OrderPlaced(BaseModel):
    reference: str
    customer: str
    cents: PositiveInt


orders = Outbox("orders", schema=OrderPlaced)
