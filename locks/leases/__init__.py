"""Leases. Application code imports their names from ``locks``.

1. A holder uses them:

   - ``lease`` has the class, and ``lease_state`` what its process knows. Start there.
   - ``decorator`` has ``@leased``, and ``decorator_types`` what type checkers know about it.
   - ``release`` releases by the owner's token, ``fenced_update`` writes with a fence, and
     ``errors`` has what they raise.

2. A store keeps them:

   - ``backends`` has Valkey and PostgreSQL, and ``retry`` repeats a call whose response is lost.
   - ``fence_blocks`` draws fences from the database.
   - ``renewal`` renews them on the ``renewal_thread``, by the ``boot_clock``.
   - ``side_thread`` does blocking work for async code.

3. They meet a job, a request or another block:

   - ``jobs`` says what a lease needs to know about its job, and ``marks`` whether a wrapper is on
     that job's own function. ``skipping`` decides whether the function may be left out.
   - ``blocks`` lists the open blocks, and ``borrowing`` lets one share a lease that is held.
   - ``requests`` keeps a request's leases until its commit, through the protocol in ``keepers``.
   - ``early_release`` warns of a release before the commit.

4. Operators watch them:

   - ``held_leases`` lists them with their ``process_identity``, and ``forced_release`` ends one.
   - ``counters`` and ``metrics`` count, and ``checks`` serves ``manage.py check``.
"""

from typing import TYPE_CHECKING

from sekali import lazy

if not TYPE_CHECKING:
    __getattr__ = lazy.exports(__name__)
