"""Creates the outbox. Keep this name: `databases.identity` reads when it was applied."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = [
        migrations.CreateModel(
            name="Task",
            fields=[
                ("id", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("backend", models.CharField(max_length=255)),
                ("queue", models.CharField(max_length=255)),
                ("created", models.FloatField(db_index=True)),
                ("record", models.TextField()),
            ],
            options={
                "db_table": "esker_outbox",
                "default_permissions": ["view"],
                "permissions": [
                    ("retry_task", "Can retry task"),
                    ("cancel_task", "Can cancel task"),
                ],
            },
        )
    ]
