import os

SECRET_KEY = "only for the tests of durable tasks"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}
SEKALI_REDIS_URL = CELERY_BROKER_URL = os.environ["REDIS_URL"]
CELERY_TASK_ROUTES = {"shop.tasks.routed": {"queue": "reports"}}
if "DURABLE" in os.environ:
    INSTALLED_APPS += ["operations", "locks"]
    # A task must outlast these.
    SEKALI_SOFT_TIME_LIMIT, SEKALI_TIME_LIMIT = 0.5, 1
if "AMQP_URL" in os.environ or "DURABLE" not in os.environ:
    CELERY_RESULT_BACKEND = SEKALI_REDIS_URL
if "AMQP_URL" in os.environ:
    SEKALI_BROKER_URL = CELERY_BROKER_URL = os.environ["AMQP_URL"]
    CELERY_WORKER_ENABLE_REMOTE_CONTROL = False
    CELERY_BEAT_SCHEDULE = {"echo": {"task": "shop.tasks.echo", "schedule": 1}}
if "EAGER_ON_SQLITE" in os.environ:
    DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    CELERY_TASK_ALWAYS_EAGER = True
