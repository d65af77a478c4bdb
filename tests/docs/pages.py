"""The examples on a page of the manual, and a reader's project to run them in."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager

from deploy.local import TREE
from tests.host.installation import WHEEL, HostProject
from tests.lab.waiting import PATIENCE

_SHELL = """
names, sessions = dict(globals()), {}
import contextlib, io, json, sys, traceback
for line in sys.stdin:
    code, session = json.loads(line)
    variables = sessions.setdefault(session, dict(names)) if session else dict(names)
    error = ""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        try:
            exec(code, variables)
        except (Exception, SystemExit):
            error = traceback.format_exc()
    print(json.dumps([printed.getvalue(), error]))
"""


def read(page):
    return (TREE / "docs" / f"{page}.md").read_text()


def pages_in(*sections):
    return [
        f"{section}/{path.stem}"
        for section in sections
        for path in sorted((TREE / "docs" / section).glob("*.md"))
    ]


def blocks(text):
    """Each code block as (language, the file that its first line names or "", code)."""
    pattern = r"^```(\w+)\n(?:# (\S+\.py)\n)?(.*?)^```"
    return re.findall(pattern, text, re.MULTILINE | re.DOTALL)


def new_project(lab, directory, database):
    """An empty directory that can import the wheel's packages, but not the example project."""
    packages, path = directory / "packages", directory / "project"
    packages.mkdir()
    path.mkdir()
    for name in WHEEL:
        (packages / name).symlink_to(TREE / name)
    return HostProject(lab, sys.executable, path, database, PYTHONPATH=str(packages))


def on_test_servers(text, project):
    text = text.replace('"NAME": "mysite"', f'"NAME": "{project.env["PGDATABASE"]}"')
    return text.replace("redis://localhost:6379/0", project.lab.broker.url)


def run_in_shell(shell, code):
    """Run an example, and check its comments: ``print(x)  # output`` and ``f()  # raises E``."""
    code = re.sub(r"(?<=\.wait\(timeout=)\d+|(?<=\.get\(timeout=)\d+", str(PATIENCE), code)
    code = re.sub(
        r"(?m)^(.*)  # raises (\w+)$",
        r"try: \1\nexcept Exception as error: print(type(error).__name__)  # \2",
        code,
    )
    printed = shell(code)
    assert printed.splitlines() == re.findall(r"print\(.*\)  # (.*)", code), code + printed


@contextmanager
def open_shell(project):
    """Like ``project.shell``, but in one process. Only calls of a ``session`` share variables."""

    def shell(code, session=None):
        process.stdin.write(f"{json.dumps([code, session])}\n")
        process.stdin.flush()
        printed, error = json.loads(process.stdout.readline())
        assert not error, printed + error
        return printed

    with subprocess.Popen(
        [project.python, "-u", "manage.py", "shell", "-v0", "-c", _SHELL],
        cwd=project.path,
        env=project.env,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield shell
        finally:
            process.kill()
