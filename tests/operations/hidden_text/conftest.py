from tests.operations.admin.conftest import chief, staff
from tests.operations.celery_tasks.conftest import _own_applications, durable_app
from tests.operations.celery_tasks.test_console import task

__all__ = ["_own_applications", "chief", "durable_app", "staff", "task"]
