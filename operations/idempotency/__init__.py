"""``@idempotent``: a project's own view runs once for each idempotency key or submitted form.

- ``decorator`` attaches ``options`` to a view, unless ``misuse`` refuses that. ``dispatching``
  picks the requests that may have a key.
- ``request`` follows one such request from ``dispatch()`` to its response. Start there.
- ``rest`` adapts it to DRF, and ``plain`` to Django's own views and, with ``ninja``, to Ninja's.
- ``forms`` adapts it to a browser's form, and ``script_forms`` to one that a script sends.
  ``senders`` recognizes them. ``form_identity`` names a submission, and ``form_tokens`` tells whose
  key that has.
- ``form_protection`` decides whether a form counts once, or else reports it.
- ``first_click`` stores its ``form_result`` with ``encryption``, and ``request_end`` tells when
  the request is over. That result includes ``form_session`` and ``form_messages``.
- ``second_click`` waits for the first one, and ``form_pages`` has its page if there is no result.
- ``sent_key`` finds the key, and ``identity`` says whose it is.
- ``content`` says whether two requests are the same, and ``canonical_json`` gives it one form of
  each JSON document.
- ``transaction`` commits or rolls back the view's work. ``responses`` has the table's SQL, and
  ``shown_path`` the path that it stores.
- ``schema`` and ``checks`` serve drf-spectacular and ``manage.py check``.
- ``resending`` is the fixture for a project's tests, and ``review`` has its warnings.
"""
