from tests.lab.durable.applications import (
    _own_applications,
    _running_site,
    app_with_db,
    durable_app,
    shared_site,
    site,
)

__all__ = [
    "_own_applications",
    "_running_site",
    "app_with_db",
    "durable_app",
    "shared_site",
    "site",
]
