"""Self-signed TLS certificates for the servers that tests start."""

import subprocess
from pathlib import Path

from deploy.local.ports import HOST


def certificate(home: Path) -> None:
    """Write ``cert.pem`` and ``key.pem`` into this directory."""
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"),
            *("-subj", "/CN=localhost", "-addext", f"subjectAltName=IP:{HOST}"),
            *("-keyout", str(home / "key.pem"), "-out", str(home / "cert.pem")),
        ],
        check=True,
        capture_output=True,
    )


def readable_certificate(home: Path) -> None:
    """The same for a server that runs as another user. Only one test uses the key."""
    certificate(home)
    home.chmod(0o755)
    for file in home.iterdir():
        file.chmod(0o644)
