"""Python code run in a process of its own, for what a test cannot do to itself."""

import subprocess
import sys

from deploy.local import TREE
from tests.lab.waiting import PATIENCE

#: Some scripts fork on purpose. Python warns of that while a thread that has done its work, such as
#: the look-up of a host, is still ending.
_FORK_WARNING = "ignore:This process:DeprecationWarning"


def run_script(
    script: str, *arguments: str, timeout: float = 60
) -> subprocess.CompletedProcess[str]:
    """Run the code in the directory of this repository."""
    return subprocess.run(
        [sys.executable, "-W", _FORK_WARNING, "-c", script, *arguments],
        cwd=TREE,
        capture_output=True,
        text=True,
        timeout=max(timeout, PATIENCE),
        check=False,
    )
