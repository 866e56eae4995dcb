"""Publishes objects, and reads them with a newer version of the model.

Output:
    id=7 total=Decimal('19.99') coupon=None
"""

from decimal import Decimal

from pydantic import BaseModel

from magnetar.client.sync import EARLIEST, connect


class Order(BaseModel):
    id: int
    total: Decimal


class OrderWithCoupon(Order):
    coupon: str | None = None


with connect() as client:
    with client.producer("typed-orders", schema=Order) as producer:
        producer.send(Order(id=7, total=Decimal("19.99")))
    with client.reader("typed-orders", start=EARLIEST, schema=OrderWithCoupon) as reader:
        print(reader.receive().value)
