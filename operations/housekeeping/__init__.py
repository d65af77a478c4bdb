"""Deletes old rows, keeps their totals for metrics, and shows or erases the data of a person."""

#: The dotted paths of functions that ``prune()`` also calls. Other packages add their own clean-up
#: here.
further: set[str] = set()
