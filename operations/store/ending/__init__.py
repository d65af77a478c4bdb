"""How an attempt ends. Start with ``settlement``.

- ``ending_types`` has the possible endings, as data.
- ``dependency_names`` says which texts may be stored as the name of a dependency.
- ``settlement`` stores the outcome, or schedules a retry.
- ``deferral`` lets a call wait without counting an attempt.
- ``stored_wait`` records what a deferred call waits for.
- ``wait_reasons`` is the table of all reasons why a call waits.
- ``rescue`` takes a call back from a worker that is gone.
- ``cancellation`` cancels a call at once, or asks its handler to stop.
- ``operation_errors`` makes the ``error`` that a call's client sees.
- ``chords`` counts the parts of a chord, and stops a canvas.
- ``announcements`` tells Celery of a dead or cancelled call that no worker has reported.
- ``unreported`` keeps a success until Celery's result backend or broker is back.
- ``taking_back`` gives a call back to a worker that was only silent.

To add a reason why a call waits, add a row to ``wait_reasons.REASONS``. For a deferral, raise a
``NotReady`` whose ``deferred_for`` is ``Wait(code, subject)``. Any other reason needs a
``condition``, and a sentence in ``operators.diagnostics.figures.waiting``.
"""
