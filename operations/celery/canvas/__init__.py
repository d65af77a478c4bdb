"""Chains, groups and chords.

The caller gives each call its place in a canvas (``calls.places``). Celery counts a chord's parts
in its result backend as always, while ``chords`` keeps a second count in PostgreSQL (``recording``
and ``operations.states.chords``). The dispatcher finishes from that count what Celery did not
(``overdue``), and either of them sends the ``body`` once. Operators get an ``outline`` of a canvas,
its ``prospects`` in words, and a way of ``stopping`` it. ``links`` sends a link that is itself a
canvas.
"""
