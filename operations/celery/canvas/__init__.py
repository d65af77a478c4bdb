"""Chains, groups and chords.

The caller gives each call its position in a canvas (``calls.canvas_position``). Celery counts a
chord's parts in its result backend as always, while ``chords`` keeps a second count in PostgreSQL
(``recording`` and ``operations.store.ending.chords``). From that count, the dispatcher finishes the
chords that Celery has not finished (``overdue``). Either way, ``body`` sends the chord's body once.

For operators, ``outline`` lays out a canvas, ``status_text`` says in words what happens next, and
``stopping`` cancels a canvas. ``links`` sends a link that is itself a canvas.
"""
