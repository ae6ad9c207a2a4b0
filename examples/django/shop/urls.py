"""`/orders` lists the orders. A POST first adds one."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from shop.models import Order
from shop.tasks import ship


def orders(request: HttpRequest) -> JsonResponse:
    if request.method == "POST":
        with transaction.atomic():  # Either both the order and its task exist, or neither does.
            order = Order.objects.create(item=request.POST.get("item", ""))
            ship.enqueue(order.id)
    return JsonResponse({"orders": list(Order.objects.values())})


urlpatterns = [path("orders", orders)]
