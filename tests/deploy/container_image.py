"""What a Containerfile builds, without a container runtime."""

import compileall
import json
import re
import shlex
import shutil
import sys
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

from deploy.local import TREE

FILE = TREE / "deploy" / "container" / "Containerfile"


@dataclass
class Image:
    """The last stage of the file."""

    stages: list[str] = field(default_factory=list)
    #: The image that each stage begins with.
    bases: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    copied: list[tuple[str, str]] = field(default_factory=list)
    from_stages: list[tuple[str, str]] = field(default_factory=list)
    #: The directory whose Python files are compiled; empty: none.
    compiled: str = ""
    directory: str = "/"
    user: str = "root"
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)

    def build(self, root: Path) -> None:
        """Make its files below ``root``. The packages are those of this environment."""
        ignored = [line.strip("!") for line in (TREE / ".dockerignore").read_text().split()]
        for source, target in self.copied:
            if not any(fnmatch(source, pattern) for pattern in ignored if pattern != "**"):
                raise AssertionError(f".dockerignore leaves out {source}")
            place = self.path(root, target)
            if target.endswith("/"):
                place /= Path(source).name
            place.parent.mkdir(parents=True, exist_ok=True)
            if (TREE / source).is_dir():
                ignore = shutil.ignore_patterns("__pycache__")
                shutil.copytree(TREE / source, place, ignore=ignore)
            else:
                shutil.copy(TREE / source, place)
        if self.compiled:
            compileall.compile_dir(self.path(root, self.compiled), quiet=1)
        for _, target in self.from_stages:
            place = self.path(root, target)
            place.parent.mkdir(parents=True, exist_ok=True)
            place.symlink_to(sys.prefix)

    def path(self, root: Path, inside: str) -> Path:
        """Where a path of the image is below ``root``."""
        return root / inside.strip("/")

    def environment(self, root: Path) -> dict[str, str]:
        """Its variables. Programs of the base image are those of this system."""
        path = [
            str(self.path(root, part)) if part.startswith("/opt") else part
            for part in self.env["PATH"].split(":")
        ]
        return {**self.env, "PATH": ":".join(path)}


def read_image() -> Image:  # noqa: C901, PLR0912  (one case for each instruction)
    """
    :raises ValueError: an instruction that this reader does not know
    """
    text = re.sub(r"^\s*#.*\n", "", FILE.read_text(), flags=re.MULTILINE).replace("\\\n", " ")
    image, stages, bases = Image(), list[str](), list[str]()
    for line in filter(None, text.splitlines()):
        instruction, _, rest = line.partition(" ")
        match instruction:
            case "FROM":
                base, _, name = rest.partition(" AS ")
                bases.append(base)
                stages.append(name)
                image = Image(stages, bases)
            case "ENV":
                name, _, value = rest.partition("=")
                image.env[name] = value
            case "COPY":
                words = shlex.split(rest)
                if words[0].startswith("--from="):
                    image.from_stages.append((words[0].removeprefix("--from="), words[-1]))
                else:
                    image.copied += [(source, words[-1]) for source in words[:-1]]
            case "WORKDIR":
                image.directory = rest
            case "USER":
                image.user = rest
            case "ENTRYPOINT":
                image.entrypoint = json.loads(rest)
            case "CMD":
                image.command = json.loads(rest)
            case "RUN" if "compileall" in rest:
                image.compiled = rest.split()[-1]
            case "RUN" | "STOPSIGNAL":
                pass
            case _:
                raise ValueError(line)
    return image
