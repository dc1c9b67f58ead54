import os
from pathlib import Path

PEERS = {"n1": os.environ["N1"], "n2": os.environ["N2"], "n3": os.environ["N3"]}
LITEFS = {
    "PEERS": PEERS,
    "CLUSTER_SECRET_FILE": "/secrets/cluster",
    "ENGINE": os.environ["ENGINE"] or None,
    "USER": "www-data",
    "HEALTH_URL": "http://127.0.0.1:8000/health/readiness",
    "FORWARD": {name: f"http://{host}:8000" for name, host in PEERS.items()},
}
DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.litefs", "NAME": "notes.db"}}

SECRET_KEY = Path("/secrets/django").read_text()
ALLOWED_HOSTS = ["127.0.0.1", "localhost", *PEERS.values()]
ROOT_URLCONF = "mysite.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["litefs_django", "notes"]
MIDDLEWARE = [
    "litefs_django.middleware.LitefsMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
# Errors go to `docker compose logs`.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
}
