"""Install conda-forge's builds of the servers, with no conda on the machine."""

import asyncio
import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from deploy.local import TREE

_SERVERS = ("postgresql 18.*", "valkey-server >=9.1,<10", "nginx")
_MARKER = "installed"


def ensure_installed(prefix: Path, packages: Sequence[str] = _SERVERS) -> None:
    """Install packages under ``prefix`` unless they are there. Raises ``RuntimeError``."""
    prefix = prefix.resolve()  # or each link to it would reinstall the programs while they run
    with prefix.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_installed(prefix, packages):
            return
        names = ", ".join(package.split()[0] for package in packages)
        print(f"Installing {names} from conda-forge ...", file=sys.stderr)
        shutil.rmtree(prefix, ignore_errors=True)
        env = dict(os.environ)
        if not os.access(Path.home(), os.W_OK):
            env.setdefault("XDG_CACHE_HOME", str(prefix.with_name("downloads")))
        # py-rattler can crash while the interpreter exits. So it gets a process of its own, and
        # the marker tells whether it succeeded. The servers' user must be able to read the files.
        done = subprocess.run(
            [sys.executable, "-m", __name__, str(prefix), *packages],
            cwd=TREE,
            env=env,
            umask=0o022,
            pass_fds=[lock.fileno()],
            capture_output=True,
            text=True,
            check=False,
        )
        if not _is_installed(prefix, packages):
            log = prefix.with_suffix(".log")
            log.write_text(done.stderr)
            raise RuntimeError(
                f"The download from conda-forge failed (see {log}): set HTTPS_PROXY if you use a "
                "proxy, or install PostgreSQL, Valkey or Redis, and nginx yourself and set "
                "SERVERS=system."
            )


def _is_installed(prefix: Path, packages: Sequence[str]) -> bool:
    marker = prefix / _MARKER
    return marker.exists() and marker.read_text() == _description(prefix, packages)


def _description(prefix: Path, packages: Sequence[str]) -> str:
    # The programs contain their own path, so a checkout that was moved installs them again.
    return "\n".join([str(prefix), *packages])


async def _install(prefix: Path, packages: Sequence[str]) -> None:
    import rattler  # noqa: PLC0415 (only in the child process)

    records = await rattler.solve(
        ["conda-forge"], packages, virtual_packages=rattler.VirtualPackage.detect()
    )
    await rattler.install(records, prefix, show_progress=False)
    (prefix / _MARKER).write_text(_description(prefix, packages))


if __name__ == "__main__":
    asyncio.run(_install(Path(sys.argv[1]), sys.argv[2:]))
