"""A Django project in one file. Its view describes the request that it received."""

import hashlib

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["www.example.org"],
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    DATA_UPLOAD_MAX_MEMORY_SIZE=None,
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
)


def describe(request):
    digest = hashlib.sha256(request.body).hexdigest()
    return HttpResponse(f"{request.scheme} {len(request.body)} {digest}")


urlpatterns = [path("describe", describe)]
application = get_wsgi_application()
