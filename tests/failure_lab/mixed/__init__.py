"""Features that meet each other: limits, long handlers, debounce, expiry and stored schedules.

``kinds``       what the handlers do
``callers``     the code that enqueues them and edits schedules during a run
``witness``     tables and triggers that record what was committed
``invariants``  what the checker asks of these records
``calm``        after the faults: does anything wait beside an idle worker?

For the platform's processes this package is an app in ``EXTRA_APPS``.
"""
