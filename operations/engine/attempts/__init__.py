"""What an operation adds to ``running.attempts.attempt``. Start with ``executor``.

- ``executor`` claims a call and runs its handler, and ``batch`` does so for several calls at once.
- ``soft_time_limit`` interrupts only the handler, and ``safe_points`` says where that is safe.
- ``session`` resets the connection between attempts, and ``tenants`` the schema of django-tenants.
"""
