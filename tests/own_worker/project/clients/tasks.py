from celery import shared_task
from django.contrib.auth.models import Group
from django.db import connection


@shared_task(bind=True)
def look(self, earlier=(), retries=0):
    if self.request.retries < retries:
        raise self.retry(countdown=0.1)
    return [*earlier, f"{connection.schema_name}: {Group.objects.get().name}"]
