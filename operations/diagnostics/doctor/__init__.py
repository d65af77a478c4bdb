"""Looks for everything that is wrong with a running platform, and says what to do.

================  ==================================================================
``examination``   runs all checks
``finding``       what a check reports
``servers``       settings, connections, clocks, permissions, migrations
``kinds``         the health of each kind
``fleet``         workers, queues, hanging tasks, schedules, deployments
``causes``        why there are dead letters
``growth``        how large the tables will get
``work``          dispatcher, operations, leases, cache, dependencies
================  ==================================================================
"""

from operations.diagnostics.doctor.examination import examine
from operations.diagnostics.doctor.finding import Finding

__all__ = ["Finding", "examine"]
