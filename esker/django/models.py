"""The outbox table. The admin's permissions for all tasks belong to this model too."""

from typing import Any

from django.db import models


class Task(models.Model):
    """A task that the cluster may not have yet. `created` is in Unix seconds.

    The admin also has unsaved instances for the tasks in the cluster, each with its `row`.
    """

    row: Any

    id = models.CharField(max_length=64, primary_key=True)
    backend = models.CharField(max_length=255)
    queue = models.CharField(max_length=255)
    created = models.FloatField(db_index=True)
    record = models.TextField()

    class Meta:
        db_table = "esker_outbox"
        default_permissions = ["view"]
        permissions = [("retry_task", "Can retry task"), ("cancel_task", "Can cancel task")]

    def __str__(self) -> str:
        return str(self.id)
