"""The code about one call of a task that callers, workers and the dispatcher share.

A module belongs here if its subject differs from call to call, and several of those processes use
it. This package imports no other part of ``operations.celery``.

- The call's contents: ``message``, ``codec``, ``arguments`` and ``hiding``. The stored keys are in
  ``operations.formats.stored_call``, since the core reads them too.
- The call's canvas: ``signatures``, ``canvas_position`` and ``errbacks``.
- A failed call's exception, in another process: ``rebuilt_errors``.
- The way through the broker: ``routes``, ``addresses``, ``connections``, ``publishing``,
  ``plain_workers``, ``refusals`` and ``receipts``.
- The running attempt: ``running``, and ``own_connection`` for Sekali's statements during it.
- The signals that must not interrupt a statement in a worker's main process: ``held_signals``.
- A success that an outage has kept from reaching the result backend or the links: ``report``.
- The broker and the result backend, as the dispatcher uses them: ``servers``.
"""
