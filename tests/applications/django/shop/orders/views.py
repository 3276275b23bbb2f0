import logging
import uuid

from django.db.migrations.recorder import MigrationRecorder
from django.http import HttpResponse, JsonResponse

from orders.models import Order
from shop.release import KIND, VERSION

REPLICA = uuid.uuid4().hex


def health(request):
    """Does not use the database, so that it cannot hide a replica that has started before its migration."""
    if KIND == "unhealthy":
        logging.error("flaw_%d", VERSION)
        return HttpResponse(status=503)
    return HttpResponse()


def order(request, token):
    if request.method == "POST":
        Order.objects.create(token=token)
    else:
        Order.objects.get(token=token)
    schema = int(MigrationRecorder.Migration.objects.latest("name").name[:4])
    return JsonResponse({"version": VERSION, "schema": schema, "replica": REPLICA})
