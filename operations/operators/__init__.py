"""What operators do with calls. The admin, the REST API and the commands all use this package.

- ``dead_letters`` replays or discards dead calls. Start there.
- ``bulk_actions`` acts on many calls, and ``search`` finds them.
- ``listed_calls`` loads calls for a list, without their large values.
- ``tasks`` describes, starts and terminates the calls of Celery tasks.
- ``controls`` has the decisions about services, leases and requests.
- ``diagnostics`` has ``doctor``, the system checks, the metrics and the notifications.
- ``erasure`` exports or erases the data of a person.
"""
