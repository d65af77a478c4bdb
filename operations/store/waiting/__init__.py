"""How a call waits, and is sent to a worker. Start with ``outbox``.

- ``outbox`` gets due calls to workers, for the dispatcher.
- ``trial_order`` gives the order in which calls make a circuit breaker's trials.
- ``messages`` says which messages the caller of a statement must publish.
- ``delivery`` follows the next message of a Celery call.
- ``dropped_messages`` replaces a message that has found its call locked.
- ``receipts`` records what Celery workers have received.
- ``unknown_kinds`` lets a call wait for a deploy, if no process knows its task or operation.
- ``undeliverable`` makes a dead letter of a call that cannot be delivered to a worker.
- ``expiry`` cancels a call that has not started by its deadline.
- ``moving`` gives Celery calls another queue, at an operator's request.
- ``handing_back`` leaves a delayed call to plain Celery.
"""
