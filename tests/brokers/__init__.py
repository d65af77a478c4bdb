"""Deployments, queues and brokers with real workers, beside plain Celery as the control."""
