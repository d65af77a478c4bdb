"""The column for the state of a bulk action.

A bulk action on calls stores its state with a suffix, as in ``running+``. Reading the field
removes the suffix, and so do the lookups ``exact`` and ``in``.
"""

from typing import TYPE_CHECKING, Any

from django.db import models
from django.db.models import lookups

from operations.formats.choices import BulkAction

if TYPE_CHECKING:
    _Text = models.CharField[str, str]
else:
    _Text = models.CharField

SUFFIX = "+"


def stored_state(action: str, state: str) -> str:
    """Return the state as it is stored, with the suffix if the action is about calls.

    ``save()`` applies this function automatically, but ``update()`` does not.
    """
    return str(state) + SUFFIX * (action in BulkAction.values)


class RunStateField(_Text):
    def from_db_value(self, value: str | None, *_: Any) -> str | None:
        return value and value.removesuffix(SUFFIX)

    def pre_save(self, model_instance: Any, add: bool) -> str:  # noqa: ARG002
        return stored_state(model_instance.action, model_instance.state)

    def value_to_string(self, obj: Any) -> str:
        """Include the suffix in dumps, because ``loaddata`` stores a value as it was dumped."""
        return self.pre_save(obj, add=False)


class _WithoutSuffix(lookups.BuiltinLookup):
    def process_lhs(self, compiler: Any, connection: Any, lhs: Any = None) -> Any:
        column, parameters = super().process_lhs(compiler, connection, lhs)
        return f"rtrim({column}, '{SUFFIX}')", parameters


@RunStateField.register_lookup
class _Exact(_WithoutSuffix, lookups.Exact):
    pass


@RunStateField.register_lookup
class _In(_WithoutSuffix, lookups.In):
    pass
