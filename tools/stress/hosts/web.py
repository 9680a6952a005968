"""A Django project whose view queries the database after each call, which Django refuses in an event loop."""

import sys
import time

from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
lazy from django.db import connection
lazy from django.db.migrations.recorder import MigrationRecorder

from stress.hosts import calls

settings.configure(
    ROOT_URLCONF=__name__,
    DEBUG_PROPAGATE_EXCEPTIONS=True,  # so the server logs them
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
application = get_wsgi_application()


def query() -> None:
    recorder = MigrationRecorder(connection)  # it has a model that needs no installed application
    recorder.ensure_schema()
    assert recorder.migration_qs.count() == 0


def tick() -> None:
    while True:
        time.sleep(0.05)
        calls.record("tick")


def view(request: object) -> object:
    gevent = sys.modules.get("gevent")
    other = gevent.spawn(tick) if gevent else None
    if not gevent:  # all greenlets would see the event loop
        async_to_sync(calls.visit_async)()
    calls.visit(query)
    if other is not None:
        other.kill()
    return HttpResponse()


urlpatterns = [path("", view)]
