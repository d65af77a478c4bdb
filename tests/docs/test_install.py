"""The commands on the page of installation work in a project with older packages."""

import os
import sys
import tomllib
from pathlib import Path

import pytest

from tests.docs.pages import blocks, read
from tests.host.installation import run, wheel

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

PINS = "Django==5.2.1 'celery[redis]==5.4.0' redis==4.6.0 djangorestframework==3.15.1"
PYTHON = f"--python {sys.executable}"
PROJECTS = {
    "pip": f"uv venv {PYTHON} --seed && uv pip install {PINS} kombu==5.4.2 billiard==4.2.0",
    "uv": f"uv venv {PYTHON} && uv init {PYTHON} --bare --name mysite && uv add {PINS}",
}
POSTGRES = (
    'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "unused"}}\n'
)


def pins(path):
    return set(tomllib.loads(path.read_text())["project"]["dependencies"])


@pytest.mark.parametrize("installer", PROJECTS)
def test_celery_is_upgraded_and_django_is_kept(installer, tmp_path, tmp_path_factory):
    def shell(line):
        path = f"{tmp_path}/.venv/bin:{Path(sys.executable).parent}:{os.defpath}"
        env = os.environ | {"PATH": path, "DJANGO_SETTINGS_MODULE": "mysite.settings"}
        env |= {"VIRTUAL_ENV": f"{tmp_path}/.venv"}
        return run("sh", "-c", line, cwd=tmp_path, env=env).strip()

    page = blocks(read("install"))
    (command,) = (code for *_, code in page if code.startswith(installer))
    (settings,) = (code for _, file, code in page if file)
    shell(PROJECTS[installer])
    shell("env -u DJANGO_SETTINGS_MODULE django-admin startproject mysite .")

    command = command.replace("/path/to/sekali", str(wheel(tmp_path_factory)))
    project = tmp_path / "pyproject.toml"
    if installer == "uv":
        with pytest.raises(AssertionError, match=r"celery|redis"):
            shell(command)
        raised = project.read_text().replace("==5.4.0", "==5.6.2").replace("==4.6.0", "==6.2.0")
        project.write_text(raised)
        before = pins(project)

    shell(command)

    if installer == "uv":
        assert pins(project) == before | {"sekali"}
        shell('uv add --frozen "redis>=6.1"')  # the control: uv rewrites the pin that it is given
        assert before - pins(project) == {"redis==6.2.0"}

    with (tmp_path / "mysite/settings.py").open("a") as file:
        file.write(POSTGRES + settings)
    assert shell("python -m django --version") == "5.2.1"
    assert "no issues" in shell("python manage.py check")
