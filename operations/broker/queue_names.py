"""The names of the queues that Sekali always has, besides those that operations declare."""

#: Receives every message that no worker can handle, until it is recorded as a dead letter.
DEAD_LETTER = "dead_letter"
#: The default queue of Sekali's Celery application, which Celery requires.
HOUSEKEEPING = "housekeeping"
