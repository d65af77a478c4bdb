"""What runs in the process that calls a task, reads its result or revokes it.

A module belongs here if it acts on behalf of that caller, who may be a view, a script or another
task. Start with ``call_path``, which leads from ``delay()`` to the row and the message.

1. A call comes in:

   - ``hooks`` wraps the methods of Celery and Django that have no hook of their own.
   - ``on_commit`` makes the call of a ``delay_on_commit()`` just before the commit, and
     ``admitting`` settles earlier whether it is refused.
   - ``left_out`` says which calls stay with Celery.

2. Celery makes its message:

   - ``kept_messages`` keeps what Celery would have sent.
   - ``call`` turns that into the values of a row, and ``causes`` tells why the call is made.

3. It may wait to be stored:

   - ``groups`` holds the members of a group, and ``held_calls`` the many calls of one commit.
   - ``retries`` usually makes a retry the next attempt of the running call.

4. It is stored:

   - ``inserting`` writes the rows, and ``database`` chooses the connection and the deadline.
   - ``separate`` takes a call with ``transactional=False`` out of its caller's transaction.
   - ``blocking`` runs the queries of a caller that is in an event loop.
   - ``many_calls`` is what a transaction remembers, so that a loop needs fewer round trips.

5. Its transaction ends:

   - ``uncommitted`` has its ``on_commit`` hook, and ``after_commit`` publishes the message.
   - ``packing`` shrinks the calls of a long loop until then.
   - ``rollbacks`` drops and logs a call that a rollback undoes.

6. Later, ``results`` reads its result, and ``revoking`` cancels it. ``waiting`` notices a ``get()``
   that comes before the commit.

``observing`` shows a project's tests which tasks their code calls.
"""
