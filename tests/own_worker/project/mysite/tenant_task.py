from tenant_schemas_celery.task import TenantTask

from operations.celery import DurableTask


class DurableTenantTask(DurableTask, TenantTask):
    pass
