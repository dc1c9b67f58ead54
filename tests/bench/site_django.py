"""The Django site of the part `sites`. A request creates a row in a transaction, or shows the newest rows.

$SITE has its settings as JSON. Run as a script, it creates the table.
"""

import json
import os
import random

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path

settings.configure(
    SECRET_KEY="bench",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    **json.loads(os.environ["SITE"]),
)
django.setup()


class Row(models.Model):
    text = models.TextField()

    class Meta:
        app_label = "bench"


def add(request: HttpRequest) -> HttpResponse:
    with transaction.atomic():
        Row.objects.create(text="x" * 100)
    return HttpResponse('"done"', headers={"Content-Length": 6})


def mostly_show(request: HttpRequest) -> HttpResponse:
    """Nine of ten requests read the pages that the others change."""
    if random.random() < 0.1:
        return add(request)
    list(Row.objects.order_by("-id")[:20])
    return HttpResponse('"done"', headers={"Content-Length": 6})


urlpatterns = [path("", add), path("mix", mostly_show)]
application = get_wsgi_application()

if __name__ == "__main__" and Row._meta.db_table not in connection.introspection.table_names():
    with connection.schema_editor() as editor:
        editor.create_model(Row)
