"""Proxy models for the admin pages that have no table, since the admin's index lists only models.

They are proxies of ``BrokerMark`` only because that table is small.
"""

from operations.models.broker_mark import BrokerMark
from sekali.pinned_model import PinnedModel


class Overview(BrokerMark):
    class Meta(PinnedModel.Meta):
        proxy = True
        default_permissions = ()
        verbose_name_plural = "overview"


class Worker(BrokerMark):
    class Meta(PinnedModel.Meta):
        proxy = True
        default_permissions = ()
        permissions = (("terminate_operation", "Can terminate running operations"),)


class Queue(BrokerMark):
    class Meta(PinnedModel.Meta):
        proxy = True
        default_permissions = ()


class Service(BrokerMark):
    class Meta(PinnedModel.Meta):
        proxy = True
        default_permissions = ()
