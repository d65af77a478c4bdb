"""Runs each feature's tests for an ``@operation`` and for a Celery task under ``make_durable()``.

A test takes the fixture ``jobs``, and names its row of ``docs/reference/features.md`` with
:func:`feature`. Where the two kinds differ, it asserts both outcomes and skips neither.
"""


def feature(*rows):
    """Name the rows that a test shows, each by the text of its first cell without the link."""

    def mark(test):
        test.features = rows
        return test

    return mark
