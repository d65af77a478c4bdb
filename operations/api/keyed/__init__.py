"""``@idempotent``: a project's own DRF view runs once for each idempotency key.

- ``decorator`` attaches ``options`` to a view class, and picks the requests that have a key.
- ``request`` follows one such request from ``dispatch()`` to its response. Start there.
- ``identity`` says whose key it is, and ``content`` whether two requests are the same.
  ``canonical_json`` gives it one form of each JSON document.
- ``transaction`` commits or rolls back the view's work, and ``responses`` has the table's SQL.
- ``schema`` and ``checks`` serve drf-spectacular and ``manage.py check``.
- ``resending`` is the fixture for a project's tests.
"""
