"""Ordinary needs, each written twice and run under the same fault. Begin with ``table``.

``project.plain`` and ``project.with_sekali`` have the two versions of the code. ``sites`` runs
them, ``scenarios`` causes the faults, and ``harm`` counts what went wrong.
"""
