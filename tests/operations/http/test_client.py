"""The JavaScript client, with a scripted server and clock."""

import subprocess
from pathlib import Path

import playwright

NODE = Path(playwright.__file__).parent / "driver" / "node"


def test_the_client():
    script = Path(__file__).with_name("client.test.js")
    command = [NODE, "--expose-internals", script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
