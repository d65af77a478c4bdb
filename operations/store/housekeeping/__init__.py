"""Deletes old rows, and keeps their totals for metrics. Start with ``prune``."""

#: The dotted paths of functions that ``prune()`` also calls. Other packages add their own clean-up
#: here.
further: set[str] = set()
