"""Whether a plain message may run without being stored depends on its task's options."""

from operations.celery.tasks.declaration import OPTIONS
from sekali import task_options

#: A task with one of these would run wrongly if its call were not stored.
NEEDING_ROW = {
    *("atomic", "steps", "dependencies", "invalidates", "cancellable", "expires"),
    *("resource", "concurrency", "order", "on_dead", "rate", "rate_key"),
    *("unique", "debounce", "max_delay"),
}


def test_each_option_is_classified():
    assert OPTIONS - task_options._HARMLESS == NEEDING_ROW, "Add it here, or to _HARMLESS."
    assert task_options._HARMLESS <= OPTIONS
