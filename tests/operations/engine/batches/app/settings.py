import os

from tests.operations.engine.pulling.guest.settings import *
from tests.operations.engine.pulling.guest.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, __package__]
SEKALI_MAX_LOSSES, SEKALI_PARK_DELAY = 2, 0.2
SEKALI_DATABASE_POOLED = "POOLED" in os.environ
