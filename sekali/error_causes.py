"""Walks safely along the causes of an exception.

A project's exceptions may form a cycle, as after ``raise error from error``, or a chain that is too
long for recursion. They are compared by identity, since their ``==`` and ``bool()`` may do
anything.
"""

from collections.abc import Callable, Iterator, Sequence

Errors = Sequence[BaseException | None]


def _direct_cause(error: BaseException) -> Errors:
    return [error.__cause__]


def causes_of(
    *errors: BaseException | None, behind: Callable[[BaseException], Errors] = _direct_cause
) -> Iterator[BaseException]:
    """Yield each error, its cause, the cause of that and so on, but none of them twice.

    :param behind: returns the errors that follow an error, if that is more than its ``__cause__``
    """
    left, seen = list(reversed(errors)), set()
    while left:
        if (error := left.pop()) is not None and id(error) not in seen:
            seen.add(id(error))
            yield error
            left += reversed(behind(error))
