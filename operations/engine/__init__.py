"""The engine of ``@operation``. A Celery task needs nothing from this package.

- ``decorator`` is ``@operation``, and ``enqueueing`` its ``enqueue()``. Start there.
- ``definitions`` reads and checks an operation's options.
- ``broker`` sends the wake-ups that make workers fetch calls.
- ``store`` has the SQL with which those workers choose their next calls.
"""
