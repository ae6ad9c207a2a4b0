import os

from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

application = get_wsgi_application()

from shop import echo  # noqa: E402

if "ENQUEUE_AT_IMPORT" in os.environ:
    echo.enqueue("at import")

urlpatterns = [
    path("put/<value>", lambda _, value: HttpResponse(echo.enqueue(value).id)),
    path("get/<id>", lambda _, id: HttpResponse(echo.get_result(id).status)),
]
if "ADMIN" in os.environ:
    from django.contrib import admin

    urlpatterns.append(path("admin/", admin.site.urls))
