"""Tells the receivers in ``SEKALI_NOTIFY`` when a problem that ``doctor`` finds begins or ends.

``rounds`` runs the checks, ``notices`` remembers who has heard of what, and ``wording`` has the
words. ``diagnostics.receivers`` delivers them.
"""
