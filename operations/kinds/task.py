"""What only the kind of a Celery task has. The core reads it here, since it knows no Celery."""

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Payload = dict[str, Any]

#: Returns what ``current_claim()`` gives to a running job. ``operations.apps`` sets it, because
#: only Celery knows whether the caller is a task that the job has called directly.
claim_of: Callable[[Any], Any]


@dataclass(frozen=True, kw_only=True, eq=False)
class Task:
    """The ``task`` of a kind. ``operations.celery.tasks.declaration`` makes it."""

    #: Each call has its own message in the project's Celery queue, which only the project's worker
    #: runs. Otherwise it is a ``DurableTask``, which ``sekali_worker`` runs.
    runs_on_celery_worker: bool
    #: Otherwise a call becomes a dead letter as soon as it loses its worker.
    reruns_lost: bool
    has_steps: bool
    #: Returns its ``max_retries``. That may be a property, which must not run at start-up.
    max_retries: Callable[[], Any]
    #: Its function with the project's decorators, but without the wrappers of libraries' options.
    function: object = None
    #: The members of a payload: those of a stored call, and the arguments that are copied there
    #: for templates such as ``resource``.
    members: tuple[str, ...]
    #: Returns the signature of the task's function.
    signature: Callable[[], inspect.Signature]
    #: Returns the arguments in a payload by their names, or None if they cannot be read.
    by_name: Callable[[Payload], dict[str, Any] | None]
    #: The same, as if no decorator moved an argument.
    by_confirmed_name: Callable[[Payload], dict[str, Any] | None]
    #: For a task under a decorator: the names by which a payload must not be selected.
    doubtful_names: Callable[[Payload], set[str]] | None
    #: Returns the arguments that today's options name, for a payload that may be older than those
    #: options. The result may have further members. Only for workers, since it may unpickle.
    for_templates: Callable[[Payload], Payload] = dict
    #: Completes a payload that an operator has edited. It raises TypeError if that does not fit.
    edited: Callable[[Payload], Payload]
    #: Takes the payload and the deployment of a call that is replayed or run again. Returns the
    #: members of its request that change, since the task has new time limits or a new route.
    #: None on ``sekali_worker``, which takes both from the kind.
    renewal: Callable[[Payload, str | None], dict[str, Any]] | None

    @property
    def retries_for_ever(self) -> bool:
        try:
            return self.max_retries() in (None, math.inf)
        except Exception:  # noqa: BLE001  (a property may need the request, which is not set here)
            return False
