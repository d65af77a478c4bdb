"""Calls that run in their caller's process, through ``apply()`` or in Celery's eager mode.

- ``applying`` gives such a call the options ``atomic``, ``invalidates`` and ``steps``.
- ``steps`` keeps the call's steps in memory.
- ``stored_in_tests`` lets a test leave eager mode.
"""
