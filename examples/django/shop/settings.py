"""The same settings serve the site and the worker."""

import os

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["esker.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "/var/lib/shop/shop.db"}}
TASKS = {
    "default": {
        "BACKEND": "esker.django.TaskBackend",
        "OPTIONS": {"ENDPOINTS": os.environ["ESKER_ENDPOINTS"]},
    }
}
