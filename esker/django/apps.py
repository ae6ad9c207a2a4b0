"""The entry for `INSTALLED_APPS`, which adds `manage.py esker_worker`."""

from django.apps import AppConfig


class EskerConfig(AppConfig):
    name = "esker.django"
    label = "esker"

    def ready(self) -> None:
        """The framework's system checks exist only once something has imported it."""
        import esker.django.framework  # noqa: F401
