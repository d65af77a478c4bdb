"""A variable that the server's environment lacks is not the client's fault."""

import os

import pytest


class TenantGone(LookupError):
    pass


def of_former_tenant(_):
    raise TenantGone


@pytest.mark.parametrize("option", ["key", "scope"])
@pytest.mark.parametrize(
    ("function", "status"), [(lambda _: os.environ["UNSET_SECRET"], 500), (of_former_tenant, 400)]
)
def test_only_a_missing_variable_is_a_server_error(site, option, function, status):
    site.serve(**{option: function})
    assert site.send().status_code == status
