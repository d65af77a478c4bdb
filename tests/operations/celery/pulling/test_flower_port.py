"""The port of ``manage.py sekali_flower``."""

import pytest

from operations.management.commands.sekali_flower import Command

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("variable", "port"), [("6000", 6000), ("tcp://10.0.0.7:80", 5555)])
def test_the_variable_of_a_kubernetes_service_is_no_port(monkeypatch, variable, port):
    monkeypatch.setenv("FLOWER_PORT", variable)
    assert Command().create_parser("manage.py", "sekali_flower").parse_args([]).port == port
