"""How long a stopping ``celery worker`` of the shop may wait for its running calls."""

from operations.definitions import registry
from sekali.conf import Conf


def longest_time_limit():
    default = vars(Conf)["SEKALI_TIME_LIMIT"].default
    return max(default, *(kind.time_limit for kind in registry.pulled_kinds()))
