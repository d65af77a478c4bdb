"""A program that sends one round of calls, chains and chords, and prints the names of its jobs."""

import sys

import django
from celery import chord

from tests.failure_lab.truth.jobs import atomic, atomic_leased, plain, plain_leased


def send_round(prefix, seconds):
    """Return the names of its jobs. ``drill.AT_ONCE`` of them wait for no other."""
    jobs = []

    def call(task, name):
        jobs.append(f"{prefix}/{name}")
        return task.si(jobs[-1], seconds)

    def chord_of(name):
        parts = [call(plain, f"{name}-plain"), call(atomic, f"{name}-atomic")]
        return chord(parts, call(plain, f"{name}-body"))

    for task in (plain, atomic, plain_leased, atomic_leased):
        call(task, task.name).delay()
    (call(atomic, "chain-1") | call(plain, "chain-2") | call(atomic, "chain-3")).delay()
    (call(plain, "broken") | call(plain, "after-replay")).delay()
    chord_of("chord").delay()
    (call(plain, "before-chord") | chord_of("linked")).delay()
    return jobs


if __name__ == "__main__":
    django.setup()
    print(*send_round(sys.argv[1], float(sys.argv[2])))  # noqa: T201
