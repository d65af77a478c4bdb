"""A second database, and ``$OTHER`` with further settings for it."""

import json
import os

from mysite.settings import *
from mysite.settings import DATABASES

DATABASES["other"] = {"ENGINE": "django.db.backends.postgresql", **json.loads(os.environ["OTHER"])}
CELERY_IMPORTS = ["shop.sessions"]
if "REUSE_MAX" in os.environ:
    CELERY_DB_REUSE_MAX = int(os.environ["REUSE_MAX"])
TIME_ZONE, USE_TZ = "Asia/Tokyo", False  # so that Django sets the time zone of each connection
