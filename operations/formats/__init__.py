"""The names and formats of stored values, which every other package reads.

Start with ``choices`` for the states of a call, and ``stored_call`` for the JSON of a Celery call.
Nothing here queries the database or imports Celery.
"""
