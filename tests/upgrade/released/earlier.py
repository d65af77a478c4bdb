"""The internals that the scripts use, wherever the earlier release keeps them."""

from pkgutil import resolve_name

#: Where a name has been, from the newest release to the oldest.
PATHS = {
    "execute": [
        "engine.attempts.executor:execute",
        "running.attempts:execute",
        "attempts:execute",
        "executor:execute",
    ],
    "submit": ["calling.submission:submit", "submission:submit", "intake:submit"],
    "review": ["operators.dead_letters.review", "dead_letters.review", "review"],
    "tokens": ["http.tokens", "tokens"],
    "Author": ["store.controls.audit:Author", "controls.audit:Author"],
    "kind_controls": ["store.controls.kind_controls", "controls.kind_controls"],
    "get_broker": ["engine.broker:get_broker", "calling.broker:get_broker", "broker:get_broker"],
    "Dispatcher": ["running.dispatch.dispatcher:Dispatcher", "dispatch.dispatcher:Dispatcher"],
}


def __getattr__(name):
    for path in PATHS.get(name, ()):
        try:
            return resolve_name(f"operations.{path}")
        except ImportError, AttributeError:
            continue
    raise AttributeError(name)
