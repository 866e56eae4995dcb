from django.db import transaction
from django.http import JsonResponse
from django.views.decorators.http import require_POST
from pydantic import ValidationError

from shop.events import OrderPlaced, orders
from shop.models import Order

CREDIT_LIMIT_CENTS = 100_000


@require_POST
def order(request, reference):
    """Places an order. The customer chooses its reference, so a repeated request places no second order."""
    try:
        event = OrderPlaced(reference=reference, customer=request.POST.get("customer"), cents=request.POST.get("cents"))
    except ValidationError as error:
        return JsonResponse({"error": str(error)}, status=400)
    with transaction.atomic():
        _, is_new = Order.objects.get_or_create(reference=reference, defaults=event.model_dump())
        if is_new:
            orders.send(event, key=event.customer)
        if event.cents > CREDIT_LIMIT_CENTS:
            transaction.set_rollback(True)  # This also withdraws the message.
            return JsonResponse({"error": "over the credit limit"}, status=402)
    return JsonResponse({"placed": reference})
