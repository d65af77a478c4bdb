"""A task as the project has defined it, which is the same for all its calls.

A module belongs here if it reads or applies that definition.

- Which tasks are durable: ``discovery``, ``selection`` and ``other_applications``.
- What a task declares: ``options``, from which ``declaration`` makes its ``Kind``.
- What follows from that: ``outcomes`` and ``unawaited`` watch its function, ``autoretry`` retries
  a failed commit, ``renewal`` gives an old call its present limits and route, and ``differences``
  says what durability changes for it.
"""
