import uuid

from django.db import models


class Order(models.Model):
    uuid = models.UUIDField(default=uuid.uuid4)
    status = models.TextField(default="new")
    points = models.IntegerField(default=0)
    attempts = models.IntegerField(default=0)
    token = models.TextField(default="")
    updated = models.DateTimeField(auto_now=True)


class Item(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    name = models.TextField(default="")


class Receipt(models.Model):
    order = models.OneToOneField(Order, models.CASCADE)
