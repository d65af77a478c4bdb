"""Deletes old rows, keeps their totals for metrics, and shows or erases the data of a person."""

#: The dotted paths of functions that pruning also calls, for what only other packages know.
further: set[str] = set()
