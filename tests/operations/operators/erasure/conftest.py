from tests.lab.durable.applications import _own_applications, durable_app  # noqa: F401
from tests.lab.idempotent_site import site  # noqa: F401
from tests.lab.jobs import jobs  # noqa: F401
