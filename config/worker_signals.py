"""What the shop's ``celery worker`` does as it starts."""

from typing import Any

from locks.leases.process_identity import set_process_name
from operations.observability.readiness import tell_ready


def prepare(sender: str, **_: Any) -> None:
    """Name the worker in the list of leases, and hide Django's settings from ``inspect conf``."""
    from celery.worker import control  # noqa: PLC0415  (other processes need not load it)

    set_process_name(sender)

    def conf(state: Any, **options: Any) -> dict[str, Any]:
        # Celery would show every setting of Django, with the passwords in the servers' URLs.
        shown = control.conf(state, **options).items()
        return {name: it for name, it in shown if name.islower() or name.startswith("CELERY_")}

    control.inspect_command()(conf)


def tell_systemd(**_: Any) -> None:
    tell_ready()
