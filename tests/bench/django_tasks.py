"""A task that only says that it has run."""

import os

from django_tasks import task


@task
def report():
    os.write(int(os.environ["REPORT_FD"]), b".")
