"""A new project with the README's settings, and the code of all recipes from their pages."""

import json
import shutil
from contextlib import contextmanager
from pathlib import Path

from deploy.local import TREE
from deploy.local.ports import HOST
from tests.docs.pages import blocks, new_project, open_shell, read
from tests.host.installation import commands
from tests.lab import waiting

PAGES = ["recipes", *(f"recipes/{path.stem}" for path in sorted(TREE.glob("docs/recipes/*.md")))]
FILES = [
    (file, code)
    for text in (*map(read, PAGES), Path(__file__).with_name("token_user.md").read_text())
    for language, file, code in blocks(text)
    if language == "python"
]
RECIPES = sorted({file.partition("/")[0] for file, _ in FILES} - {"mysite"})

CELERY = """
from celery import Celery
from operations.celery import make_durable

app = Celery("mysite")
make_durable(app)
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""
SETTINGS = f"""
import os

RECIPES = {RECIPES}
INSTALLED_APPS = [*INSTALLED_APPS, "operations", "locks", *RECIPES]
MIDDLEWARE = ["operations.http.busy.BusyMiddleware", *MIDDLEWARE]
SEKALI_REDIS_URL = CELERY_BROKER_URL = os.environ["REDIS"]
DATABASES["default"] = dict(ENGINE="django.db.backends.postgresql", NAME=os.environ["PGDATABASE"])
ALLOWED_HOSTS = ["testserver"]
DEBUG = False
MEDIA_ROOT = BASE_DIR / "media"
MAILERS = dict(default=dict(OPTIONS=dict(host="{HOST}", port=int(os.environ["SMTP_PORT"]))))
"""


class RecipeRunner:
    """Calling the site evaluates an expression of ``drills`` in the project's own process."""

    def __init__(self, project, shell):
        self.project, self._shell = project, shell

    def __call__(self, expression):
        imports = "import json; from drills import deletions, faults, situations"
        return json.loads(self._shell(f"{imports}; print(json.dumps({expression}))"))


@contextmanager
def open_site(lab, template, directory, edits=()):
    """``edits`` change the pages' code. Each has a file, a text in it, and a replacement."""
    lab.postgres.start()
    lab.broker.start()
    with new_project(lab, directory, lab.postgres.create(directory.name, template)) as project:
        project.run("-m", "django", "startproject", "mysite", ".")
        project.env |= {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "C_FORCE_ROOT": "1",
            "REDIS": lab.broker.url,
            "SMTP_PORT": str(lab.port()),
            "WEBHOOK_PROXY": f"http://{HOST}:{lab.port()}",
            "COURIER_SECRET": "test-secret",
            "SSL_CERT_DIR": str(directory),  # or httpx loads all certificates for each request
        }
        _write_files(project)
        for file, old, new in edits:
            code = (project.path / file).read_text()
            assert code.count(old) == 1, (file, old)
            (project.path / file).write_text(code.replace(old, new))
        with open_shell(project) as shell:
            shell(commands(f"makemigrations {' '.join(RECIPES)}", "migrate"))
            shell("import mysite; mysite.app.loader.import_default_modules()")
            shell("from drills import outside; outside.serve()")
            yield RecipeRunner(project, shell)
    lab.postgres.drop(directory.name)


def _write_files(project):
    project.append("mysite/celery.py", CELERY)
    project.append("mysite/__init__.py", "from mysite.celery import app")
    project.append("mysite/settings.py", SETTINGS)
    for recipe in RECIPES:
        project.append(f"{recipe}/__init__.py", "")
    for file, code in FILES:
        project.append(file, code)
    project.append("mysite/settings.py", "PROVIDER_URL = WEBHOOK_PROXY")
    shutil.copytree(Path(__file__).parent / "drills", project.path / "drills")
    shutil.copy(waiting.__file__, project.path / "drills")
