"""Reads a value that an operator types for a task's parameter, in a form or in a command."""

from inspect import Parameter

import pytest

from operations.definitions.value_fields import ValueField
from operations.definitions.value_reader import Reader

stored = pytest.mark.usefixtures("database", "locks")
NONE = Parameter.empty


def reader(annotation=NONE, default=NONE):
    return Reader.of(Parameter("x", Parameter.KEYWORD_ONLY, annotation=annotation, default=default))


def in_form(text, *parameter):
    return ValueField(reader(*parameter).read).clean(text)


def in_command(text, *parameter):
    """The value, and whether the command has warned."""
    warnings = []
    return ValueField(reader(*parameter).read, warn=warnings.append).clean(text), bool(warnings)
