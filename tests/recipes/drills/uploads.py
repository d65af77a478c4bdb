"""Imports an uploaded file, and returns what the uploader and the catalog have got."""

from unittest import mock

from catalog import files
from catalog.models import Article, Import
from catalog.tasks import start_import
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from drills.faults import begin, calls, drain


def upload(data, **options):
    begin()
    start_import(default_storage.save("upload.csv", ContentFile(data)))
    with mock.patch("catalog.tasks.read_page", files.read_page):
        drain(**options)
    return {
        "articles": dict(Article.objects.values_list("sku", "name")),
        "error": Import.objects.get().error,
        "unfinished": calls("pending", "running", "dead"),
    }
