"""One call of a task, as callers, workers and the dispatcher all need it.

A module belongs here if its subject differs from call to call, and several of them use it. This
package imports no other part of ``operations.celery``.

- Its contents: ``message``, ``codec``, ``arguments`` and ``hiding``. The stored keys are in
  ``sekali.stored_call``, since the core reads them too.
- Its canvas: ``signatures`` and ``places``.
- Its way through the broker: ``routes``, ``addresses``, ``connections``, ``publishing``,
  ``refusals`` and ``receipts``.
- Its attempt: ``running``, and ``own_connection`` for Sekali's statements during it.
- Its success: ``report`` is what Celery has yet to hear of that.
- Its broker and result backend, as the dispatcher uses them: ``servers``.
"""
