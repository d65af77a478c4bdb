"""The dispatcher's code for tasks: it sends waiting calls, and tells Celery about outcomes."""
