"""Runs the nginx configuration of this folder on one machine, without TLS."""

import grp
import os
import re
from pathlib import Path

_MAIN = """
daemon off;
# One process, which keeps its user also when root starts it.
master_process off;
pid nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include site.conf;
}
"""
_SITE = """
upstream sekali_api {{ server 127.0.0.1:{api_port}; keepalive 32; keepalive_timeout {idle}ms; }}
server {{ listen 127.0.0.1:{port} backlog=2048; server_name localhost; include sekali-api.conf; }}
"""


def local_command(nginx: str, directory: Path, port: int, api_port: int) -> list[str]:
    """Write the configuration into ``directory``, and return the command line that runs it."""
    directory.mkdir(parents=True, exist_ok=True)
    keep_alive = _milliseconds("SEKALI_KEEP_ALIVE", 75)
    timeouts = {
        "client_header|client_body": _milliseconds("SEKALI_BODY_TIMEOUT", 15),
        "keepalive": keep_alive,
        "proxy_read": max(25_000, _milliseconds("SEKALI_MAX_WAIT", 20) + 5_000),
    }
    text = Path(__file__).with_name("sekali-api.conf").read_text()
    for names, value in timeouts.items():
        text = re.sub(rf"({names})_timeout \w+", rf"\1_timeout {value}ms", text)
    (directory / "sekali-api.conf").write_text(text)
    # As root, nginx looks up its default group, which some systems lack.
    user = f"user root {grp.getgrgid(0).gr_name};" if os.geteuid() == 0 else ""
    (directory / "nginx.conf").write_text(user + _MAIN)
    idle = keep_alive * 4 // 5  # nginx must drop an idle connection before gunicorn does
    (directory / "site.conf").write_text(_SITE.format(port=port, api_port=api_port, idle=idle))
    return [nginx, "-e", "stderr", "-p", str(directory), "-c", str(directory / "nginx.conf")]


def _milliseconds(variable: str, default: int) -> int:
    try:
        return round(float(os.environ[variable]) * 1000)
    except KeyError, ValueError, OverflowError:  # Django's settings report a wrong value.
        return default * 1000
