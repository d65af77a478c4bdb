# ruff: noqa: DJ008
from uuid import uuid4

from django.db import models


class Account(models.Model):
    plan = models.TextField(db_default="free")
    is_reminded = models.BooleanField(db_default=False)
    #: A list in one row, so that a lost update shows as a missing entry.
    entries = models.JSONField(db_default=[])


class Document(models.Model):
    version = models.IntegerField(db_default=0)


class Order(models.Model):
    uuid = models.UUIDField(default=uuid4)
    customer = models.ForeignKey(Account, models.CASCADE)
    status = models.TextField(default="unpaid")


class Product(models.Model):
    sku = models.AutoField(primary_key=True)
    available = models.IntegerField(db_default=0)
