from tests.operations.worker.guest.settings import *
from tests.operations.worker.guest.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, __package__]
