"""``@idempotent``: a project's own view runs once for each idempotency key or submitted form.

- ``decorator`` attaches ``options`` to a view, unless ``misuse`` rejects that use. ``dispatching``
  picks the requests that may have a key.
- ``request`` follows one such request from ``dispatch()`` to its response. Start there.
- ``rest`` has the subclass for DRF, and ``plain`` the one for Django's own views. ``ninja``
  connects the latter to Django Ninja, and ``bridging`` to async views.
- ``forms`` has the subclass for an ordinary form submission, and ``script_forms`` the one for a
  form that JavaScript sends. ``senders`` tells the two apart. ``form_identity`` computes a
  submission's id, and ``form_tokens`` tells for which visitor a CSRF token or key was rendered.
  ``view_calls`` numbers the views that handle one form.
- ``form_protection`` decides whether a form can be protected, and reports the view otherwise.
- ``first_click`` stores an encrypted ``form_result``. The result includes the changes
  that ``form_session`` and ``form_messages`` find. ``request_end`` tells when Django has finished
  the request.
- ``second_click`` lets a duplicate form wait for the first request. ``form_pages`` renders a notice
  if there is no response to show.
- ``sent_key`` finds the key, and ``identity`` adds the user, the tenant and the client.
  ``caller_columns`` tells clients apart in a row that has no client.
- ``content`` says whether two requests are the same, and ``canonical_json`` normalizes JSON for
  that comparison.
- ``transaction`` commits or rolls back the view's work, which ``empty_writes`` watches.
- ``responses`` has the SQL for stored responses, and ``shown_path`` hides secrets in their paths.
- ``schema`` and ``checks`` serve drf-spectacular and ``manage.py check``.
- ``resending`` sends the requests of a project's tests twice, and ``review`` adds warnings.
"""
