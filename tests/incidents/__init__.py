"""An ordinary Celery project has bad days, and an operator has only the admin."""
