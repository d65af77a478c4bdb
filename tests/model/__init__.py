"""A stateful model test of Celery calls and chords.

It drives Sekali's real caller, main process, child and dispatcher, on real PostgreSQL and Redis, in
one process and one step at a time. Only the clock, the pool and the faults are simulated.

``world``    the clock, the database's faults, and the queue
``roles``    the project's tasks, a worker, and the dispatchers
``machine``  the steps, and the invariants that hold after each
``stories``  fixed sequences of steps, one for each fault that an earlier release had

It replaces the clock of its whole process, so ``test_model`` runs it as a program. That also lets
it run on the code of an earlier release.
"""
