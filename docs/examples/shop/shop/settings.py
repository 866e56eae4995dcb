"""The shop uses PostgreSQL if PGDATABASE is set, and otherwise a SQLite file."""

import os

INSTALLED_APPS = ["magnetar.integrations.django", "shop"]
MAGNETAR = {"SERVER": os.environ.get("MAGNETAR_SERVER", "localhost:7650")}
TASKS = {"default": {"BACKEND": "magnetar.integrations.django.tasks.MagnetarBackend", "OPTIONS": {"ATTEMPTS": 5}}}

if name := os.environ.get("PGDATABASE"):
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": name, "CONN_MAX_AGE": 600}}
else:
    options = {"transaction_mode": "IMMEDIATE"}
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": options}}

ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "shop.urls"
SECRET_KEY = "only for this example"
