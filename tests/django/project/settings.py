import json
import os
from importlib.util import find_spec
from pathlib import Path

HOME = Path(os.environ["PROJECT_HOME"])
SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "web"
TIME_ZONE = "Europe/Berlin"
USE_TZ = "NAIVE" not in os.environ
INSTALLED_APPS = ["esker.django", *([] if find_spec("django.tasks") else ["django_tasks"])]
DATABASES = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": HOME / f"{name}.db"}
    for name in ("default", "other")
}
DATABASES["default"] |= json.loads(os.environ.get("DATABASE", "{}"))
DATABASES["other"] |= json.loads(os.environ.get("OTHER", "{}"))


class OnlyInDefault:
    def allow_migrate(self, database, app, **_):
        return database == "default"


DATABASE_ROUTERS = [OnlyInDefault()] if "ROUTED" in os.environ else []
OPTIONS = json.loads(os.environ["OPTIONS"])
TASKS = {
    "default": {
        "BACKEND": "esker.django.TaskBackend",
        "QUEUES": os.environ.get("QUEUES", "default mail").split(),
        "OPTIONS": OPTIONS if "ENDPOINTS" in OPTIONS else {"DIRECTORY": HOME / "kv", **OPTIONS},
    }
}
if "LOG_TO_DATABASE" in os.environ:
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"database": {"class": "handlers.DatabaseHandler"}},
        "root": {"handlers": ["database"]},
    }
if "SENTRY" in os.environ:
    import tracker  # noqa: F401
if "ADMIN" in os.environ:
    APPS = "admin", "auth", "contenttypes", "messages", "sessions", "staticfiles"
    INSTALLED_APPS += [f"django.contrib.{name}" for name in APPS]
    STATIC_URL = "static/"
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    PROCESSORS = [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
        "django.contrib.messages.context_processors.messages",
    ]
    TEMPLATES = [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": PROCESSORS},
        }
    ]
