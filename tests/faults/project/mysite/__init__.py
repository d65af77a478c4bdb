from mysite.celery import app  # noqa: F401
