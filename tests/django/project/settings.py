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
OPTIONS = json.loads(os.environ["OPTIONS"])
TASKS = {
    "default": {
        "BACKEND": "esker.django.TaskBackend",
        "QUEUES": [] if "ANY_QUEUE" in os.environ else ["default", "mail"],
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
