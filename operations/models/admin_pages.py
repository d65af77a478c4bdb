"""The admin's index lists only models, so pages without a table get a proxy of a small one."""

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
