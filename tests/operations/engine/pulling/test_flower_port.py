"""The port and the version of Flower that ``manage.py sekali_flower`` takes."""

import pytest
from django.core.management import CommandError

from operations.management.commands.sekali_flower import Command

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("variable", "port"), [("6000", 6000), ("tcp://10.0.0.7:80", 5555)])
def test_the_variable_of_a_kubernetes_service_is_no_port(monkeypatch, variable, port):
    monkeypatch.setenv("FLOWER_PORT", variable)
    assert Command().create_parser("manage.py", "sekali_flower").parse_args([]).port == port


def test_an_older_flower_is_refused(monkeypatch):
    monkeypatch.setattr(f"{Command.__module__}.version", lambda _: "2.0.1")
    with pytest.raises(CommandError, match=r"flower>=2\.2"):
        Command().handle(address="127.0.0.1", port=0)
