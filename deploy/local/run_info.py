"""How to reach the running platform: for shells, for ``manage.py`` and for people."""

import json
import os
import shlex
from collections.abc import Mapping

from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import HOST
from deploy.local.private_files import write_private

_DEMO = ("USER_TOKEN", "USER_TOKEN_2", "OTHER_TOKEN", "ADMIN_USER", "ADMIN_PASSWORD")
#: Prefixes of the variables that ``manage.py`` takes over from the shell that ran ``make up``.
_SETTINGS = (
    *("SEKALI_", "DATABASE_", "BROKER_", "CACHE_", "LOCKS_", "STRIPE_", "SUPPLIER_", "WORKER_"),
    *("ADMIN_SECOND_FACTOR", "EXTRA_APPS", "SECRET_KEY"),
)
_SCREEN = """
  API docs  {API_URL}/api/docs
  Admin     {API_URL}/admin/operations/overview/   {ADMIN_USER}:{ADMIN_PASSWORD}
  Flower    {FLOWER_URL}          {FLOWER_BASIC_AUTH}
  Charges   {SANDBOX_URL}/ledger
  Metrics   {METRICS_URL}

Write a review, which starts a Celery task. Send it twice; Flower shows one task:
  curl {API_URL}/api/v1/reviews -H 'Idempotency-Key: first-review' \\
    -H 'Authorization: Bearer {USER_TOKEN}' \\
    -H 'Content-Type: application/json' -d '{{"sku": "sku-1", "text": "Good."}}'

Buy something. Send it again to see the result; you are charged only once:
  curl {API_URL}/api/v1/purchases -H 'Idempotency-Key: first' \\
    -H 'Authorization: Bearer {USER_TOKEN}' \\
    -H 'Content-Type: application/json' -d '{{"sku": "sku-1", "quantity": 1}}'

In another terminal: make demo, make logs, .venv/bin/python manage.py doctor
URLs and tokens are in .local/run.env. Ctrl-C stops everything."""


def publish(
    local: LocalDirectory, env: Mapping[str, str], ports: Mapping[str, int], owner_url: str
) -> str:
    """Write ``run.env`` and the settings for ``manage.py``; return the screen to print."""
    settings = {
        name: value
        for name, value in env.items()
        if name.startswith(_SETTINGS) or os.environ.get(name) != value
    }
    write_private(local.manage_env, json.dumps({"env": settings, "owner_url": owner_url}))
    demo = json.loads(local.demo.read_text())
    variables = {
        "API_URL": f"http://{HOST}:{ports['api']}",
        **{name: str(demo[name]) for name in _DEMO},
        "SANDBOX_URL": f"http://{HOST}:{ports['sandbox']}",
        "FLOWER_URL": f"http://{HOST}:{ports['flower']}",
        "METRICS_URL": f"http://{HOST}:{ports['exporter']}/metrics",
        "FLOWER_BASIC_AUTH": env["FLOWER_BASIC_AUTH"],
        **{name: env[name] for name in ("DATABASE_URL", "BROKER_URL", "CACHE_URL", "LOCKS_URL")},
        "CORS_ORIGIN": env["CORS_ORIGINS"].split(",")[0],
    }
    lines = [f"{name}={shlex.quote(value)}\n" for name, value in variables.items()]
    write_private(local.run_env, "".join(lines))
    shop = "\n  Shop      {API_URL}/shop/" if env.get("STOREFRONT") == "1" else ""
    return (shop + _SCREEN).format_map(variables)
