from tests.operations.engine.pulling.guest.settings import *
from tests.operations.engine.pulling.guest.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, __package__]
SEKALI_LOST_MESSAGE_AGE = SEKALI_LOST_MESSAGE_INTERVAL = 1
