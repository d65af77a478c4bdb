from tests.operations.engine.pulling.guest.settings import *
from tests.operations.engine.pulling.guest.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, __package__]
