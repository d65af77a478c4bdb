"""Bad days and unusual set-ups with real workers, beside plain Celery as the control."""
