"""A task that only says that it has run. Celery stores its result, and acknowledges it late."""

import os

from django.conf import settings


def report():
    os.write(int(os.environ["REPORT_FD"]), b".")


if url := getattr(settings, "REDIS_URL", None):
    from celery import Celery

    app = Celery(broker=url, backend=url)
    enqueue = app.task(report, acks_late=True).delay
else:
    from django_tasks import task

    report = task(report)
    enqueue = report.enqueue
