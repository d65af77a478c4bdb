"""Runs a batch, which is several calls (its *items*) that one run of the handler processes.

The executor treats the batch as one attempt, under the id of the first item.
"""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from operations.definitions import Kind, invocation
from operations.engine.attempts.session import Session
from operations.errors import BadPayload, BadResult, NotReady
from operations.running.attempts.claim import Claim
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.ending.ending_types import Done


def claim_for(row: ClaimedRow, kind: Kind, session: Session) -> Claim:
    return (BatchClaim if kind.batch else Claim)(row, kind, session)


class BatchClaim(Claim):
    def __init__(self, row: ClaimedRow, kind: Kind, session: Session) -> None:
        super().__init__(row, kind, session)
        #: For each item, the values that the templates of ``invalidates=`` can refer to.
        self.items: list[SimpleNamespace] = []
        if row.others:
            self.details["batch"] = {"size": len(row.items), "first": str(row.id)}

    def load_payload(self) -> dict[str, list[Any]]:
        """Return the handler's only argument as ``{name: [the value of each item]}``."""
        (name,) = self.kind.field_names
        self.items = []
        for row in self.row.items:
            try:
                payload = invocation.load(self.kind, row)
                invocation.check_arguments(self.kind, payload)
            except NotReady as error:
                # This worker's code is too old for the item. Raise BadPayload, which splits the
                # batch, so that in the end only this item waits for a newer worker.
                if self.row.others:
                    raise BadPayload(error.why) from error
                raise
            item = SimpleNamespace(id=row.id, owner_id=row.owner_id, row=row, payload=payload)
            self.items.append(item)
        return {name: [item.payload[name] for item in self.items]}

    def finish(self, result: Any = None) -> None:
        self._request_end(self.done_with(result))

    def done_with(self, results: Any) -> Done:
        if results is None:
            return Done(None)
        is_list = isinstance(results, list | tuple)
        if not is_list or len(results) != len(self.items):
            found = f"a list of {len(results)}" if is_list else type(results).__name__
            raise BadResult(
                f"A batch of {len(self.items)} must return None, or a list with a result for each "
                f"item. It returned {found}."
            )
        first, *others = (Done(*invocation.store_result(each)) for each in results)
        return replace(first, others=others)
