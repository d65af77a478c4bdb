"""A module that workers do not import."""

from operations import operation


@operation
def welcome() -> None: ...
