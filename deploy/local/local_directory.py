"""The directory ``.local`` of this tree: what is kept between runs and never committed."""

import os
import secrets
from pathlib import Path

from deploy.local.private_files import write_private


class LocalDirectory:
    """``.local`` of a tree. Other users can pass through it, but can read nothing in it."""

    def __init__(self, path: Path) -> None:
        """Raises ``PermissionError`` when the directory belongs to another user."""
        self.path = path
        #: How to reach the platform, for shells and programs. Exists only while it runs.
        self.run_env = path / "run.env"
        #: The settings of the run, for ``manage.py``. Exists only while it runs.
        self.manage_env = path / "manage.json"
        self.state = path / "up.json"
        self.demo = path / "demo.json"
        #: The processes of the run.
        self.processes = path / "processes.json"
        path.mkdir(mode=0o711, exist_ok=True)
        if path.stat().st_uid != os.geteuid():
            raise PermissionError(f"{path} belongs to another user (a run under sudo?)")
        path.chmod(0o711)

    def log(self, program: str) -> Path:
        """The file with a program's output."""
        (self.path / "logs").mkdir(mode=0o700, exist_ok=True)
        return self.path / "logs" / f"{program}.log"

    def secret(self, name: str) -> str:
        """A random secret. It is created once; only its owner can read it."""
        file = self.path / "secrets" / name
        file.parent.mkdir(mode=0o700, exist_ok=True)
        if not file.exists():
            write_private(file, secrets.token_urlsafe(48))
        return file.read_text()
