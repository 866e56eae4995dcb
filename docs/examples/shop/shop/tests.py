from django.test import TestCase

from magnetar.client.testing import standalone
from magnetar.integrations.django.testing import run_workers
from shop.models import Invoice


class OrderTests(TestCase):
    def test_only_an_accepted_order_is_billed(self):
        with standalone() as address, self.settings(MAGNETAR={"SERVER": address}):
            self.client.post("/orders/a", {"customer": "ann", "cents": 1200})
            self.client.post("/orders/b", {"customer": "ann", "cents": 999_999})
            run_workers()
        assert list(Invoice.objects.values_list("reference", "is_sent")) == [("a", True)]
