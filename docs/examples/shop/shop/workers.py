from django.db import transaction

from magnetar.client import DeadLetter
from magnetar.integrations.django import client, worker
from shop.events import OrderPlaced
from shop.models import Invoice
from shop.tasks import send_invoice

billing = client.queue_consumer("orders", subscription="billing", schema=OrderPlaced, dead_letter=DeadLetter(10))


@worker(billing)
@transaction.atomic
def bill(message):
    order = message.value
    invoice, is_new = Invoice.objects.get_or_create(reference=order.reference, defaults={"cents": order.cents})
    if is_new:
        send_invoice.enqueue(invoice.id)
