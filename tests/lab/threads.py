"""Runs a function in many threads at once."""

import threading
from concurrent.futures import ThreadPoolExecutor

from django.db import connections


def together(count, function):
    """The results of ``function(0)``, ``function(1)`` and so on. It raises the first error."""
    start = threading.Barrier(count)

    def run(number):
        start.wait(120)
        try:
            return function(number)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(run, range(count)))
