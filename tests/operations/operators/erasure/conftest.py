from tests.contract.conftest import _own_applications, durable_app, jobs  # noqa: F401
from tests.operations.http.idempotency.conftest import site  # noqa: F401
