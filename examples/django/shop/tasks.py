"""What the worker runs."""

from shop.models import Order

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task


@task
def ship(order_id: int) -> None:
    Order.objects.filter(id=order_id).update(is_shipped=True)
