"""A Django project in one file. One view describes its request, and one allows downloads."""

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


def download(request):
    """Trusts the name, as a careless application would."""
    headers = {
        "X-Accel-Redirect": f"/protected/{request.GET['name']}",
        "Content-Disposition": "attachment",
    }
    return HttpResponse(content_type="", headers=headers)


urlpatterns = [path("describe", describe), path("download", download)]
application = get_wsgi_application()
