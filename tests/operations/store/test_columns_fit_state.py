"""The database refuses a row whose columns contradict its state."""

from itertools import product

import pytest
from django.db import IntegrityError, transaction
from django.utils import timezone

from operations.formats.choices import ENDED, State
from operations.models import Operation
from tests.lab.accepting import accept

pytestmark = pytest.mark.slow

#: The states in which a column may be empty, and in which it may have a value.
EMPTY = {
    "due_at": ENDED,
    "finished_at": (State.PENDING, State.RUNNING),
    "epoch": set(State) - {State.RUNNING},
    "claimed_by": set(State) - {State.RUNNING},
    "result": set(State),
    "error": set(State) - {State.FAILED, State.DEAD},
}
FILLED = {
    "due_at": (State.PENDING, State.RUNNING),
    "finished_at": ENDED,
    "epoch": set(State),
    "claimed_by": set(State),
    "result": {State.DONE},
    "error": {State.FAILED, State.DEAD, State.CANCELLED},
}


@pytest.mark.django_db
@pytest.mark.parametrize("state", [*State, "lost"])
def test_only_columns_that_fit_the_state_are_stored(state: str) -> None:
    operation = Operation.objects.filter(pk=accept(publish=False))
    now = timezone.now()
    values = {
        "due_at": now,
        "finished_at": now,
        "epoch": 1,
        "claimed_by": "a",
        "result": {},
        "error": {},
    }
    for filled in product([False, True], repeat=len(values)):
        columns = {
            name: value if fill else "" if name == "claimed_by" else None
            for (name, value), fill in zip(values.items(), filled, strict=True)
        }
        fits = all(
            state in (FILLED if fill else EMPTY)[name]
            for name, fill in zip(values, filled, strict=True)
        )
        refused = ""
        try:
            with transaction.atomic():
                operation.update(state=state, **columns)
        except IntegrityError as error:
            refused = str(error)
        assert ("operations_columns_fit_state" in refused) == (not fits), columns
