"""``memory://``, which stands in for the address of Redis in a project's tests."""

from typing import Any

from django.core import checks

from sekali.conf import conf


def is_in_memory(url: str) -> bool:
    return url.startswith("memory://")


def check_servers(**_: Any) -> list[checks.CheckMessage]:
    """Warn of ``memory://`` outside of tests: in ``check --deploy``, and when a worker starts."""
    shared = (
        "circuit breakers" if conf.LOCKS_BACKEND == "postgres" else "leases and circuit breakers"
    )
    effects = [
        effect
        for url, effect in (
            (conf.LOCKS_URL, f"Its {shared} protect nothing between processes."),
            (conf.CACHE_URL, "Nothing is cached, and each process has its own HTTP rate limits."),
            (conf.BROKER_URL, "sekali_worker cannot run."),
        )
        if is_in_memory(url)
    ]
    if not effects:
        return []
    message = " ".join(["Sekali uses memory:// in place of Redis.", *effects])
    hint = "Point SEKALI_REDIS_URL at a Redis server, or silence this check to accept the above."
    return [checks.Warning(message, hint=hint, id="locks.W003")]
