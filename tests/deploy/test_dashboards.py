"""The dashboards for Grafana."""

from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from deploy.grafana.generate import DASHBOARDS, DIRECTORY, text_of
from tests.lab import promql


def test_the_files_are_up_to_date() -> None:
    """To update them, run ``python -m deploy.grafana.generate``."""
    files = {path.stem: path.read_text() for path in DIRECTORY.glob("*.json")}
    assert files == {name: text_of(name) for name in DASHBOARDS}


@pytest.mark.slow
def test_every_query_is_valid(tmp_path: Path) -> None:
    """And its metrics exist, with these labels."""
    promql.check((panel.query for panels in DASHBOARDS.values() for panel in panels), tmp_path)


def test_a_command_writes_them_with_the_alert_rules_and_keeps_a_changed_file(tmp_path):
    call_command("sekali_monitoring", tmp_path / "new")
    written = {path.name: path for path in (tmp_path / "new").iterdir()}
    assert written.keys() == {"rules.yml", *(f"{name}.json" for name in DASHBOARDS)}
    written["rules.yml"].write_text("our own")
    with pytest.raises(CommandError, match="--force"):
        call_command("sekali_monitoring", tmp_path / "new")
    assert written["rules.yml"].read_text() == "our own"
    call_command("sekali_monitoring", tmp_path / "new", "--force")
    assert "SekaliNoConsumers" in written["rules.yml"].read_text()
    with pytest.raises(CommandError, match="Cannot write"):
        call_command("sekali_monitoring", written["rules.yml"])
