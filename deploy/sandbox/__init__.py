"""The sandbox: one process that replaces the two outside services.

``/gateway`` is the payment gateway, with Stripe's wire format and Stripe's rules for idempotency
keys. ``/supplier`` is the supplier. A ledger of every charge is in an SQLite file of its own. This
ledger, not the platform's database, proves that a customer is charged exactly once. Run it with
``python -m deploy.sandbox --port 8010 --db sandbox.sqlite3``. Everything except calls in progress
survives ``kill -9``.

Controls, all JSON:

- ``GET /ledger``: ``{"charges": [{"key", "amount", "currency", "status"}],
  "supplier_calls": n}``. There is a row for each charge; its status is ``succeeded``,
  ``declined`` or ``refunded``. ``DELETE /ledger`` removes all payments, keys, counts and the
  webhook.
- ``PUT /faults`` replaces all faults: ``{"gateway": {"mode": "slow", "delay_s": 3},
  "supplier": {…}}``. A missing part is ``ok``, but stays as it is with ``PATCH``.
  ``GET`` shows the faults and how many calls each has hit, ``DELETE`` removes them.
  :mod:`deploy.sandbox.faults` lists the members. Modes:
  ``slow`` waits, then acts even if the caller is gone; ``error`` answers 500 without acting, and
  stores that answer under the key; ``drop_reply`` acts, then closes the connection without an
  answer; ``decline`` declines the card (the supplier answers 403); ``error_then_succeed``
  (gateway only) answers and stores 500, and acts ``delay_s`` later all the same;
  ``dependency_error`` (gateway only) is ``error`` with the status 424.
- ``POST /gateway/forget`` with ``{"key": "…"}`` forgets an idempotency key; without a body, all
  keys. Stripe forgets a key after a day, and a test cannot wait so long.
- ``POST /gateway/dispute`` with ``{"key": "…"}`` lets the customer dispute the charge that was made
  under this idempotency key. ``POST /gateway/close`` with ``{"key": "…", "status": "won"}`` ends
  that dispute. ``blocked`` and ``resolved`` are the two ways in which Stripe prevents one.
- ``GET /gateway/reads`` counts the read requests, of which Stripe allows only so many a month.
- ``POST /gateway/authenticate`` with ``{"client_secret": "…", "approve": true}`` passes or fails
  3-D Secure, as the customer would in Stripe.js. It also ends a payment that is ``processing``.
- ``POST /gateway/refund`` with ``{"id": "re_…", "status": "succeeded"}`` or ``"failed"`` decides a
  refund. Refunds to ``pm_card_pendingRefund`` are pending until then.
- ``PUT /gateway/webhook`` with ``{"url": "…"}`` sends an event to this address whenever a payment
  changes, signed with ``whsec_sandbox``. :mod:`deploy.sandbox.gateway.webhook` lists the members
  that send events late, repeatedly or in the wrong order. ``GET /gateway/events`` shows all events,
  and how the last delivery of each was answered.
- ``PUT /supplier/users/{user}`` with ``{"revision": 2, "items": [{"sku", "quantity"}]}``
  sets what ``GET /supplier/users/{user}/items?page=&page_size=`` returns. By default a user
  owns one ``sku-1`` and one ``sku-scarce`` at revision 1.
- ``PUT /supplier/orders/{key}`` with ``{"sku", "quantity"}`` delivers these pieces once for each
  key. ``GET /supplier/orders`` lists the deliveries, and ``DELETE /ledger`` removes them.
- ``GET /healthz``.
"""
