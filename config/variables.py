"""Reads the shop's environment variables that stand for a setting of Sekali without its prefix.

For example, ``BROKER_URL`` sets ``SEKALI_BROKER_URL``. A new project uses the full names, and needs
no such module.
"""

from types import SimpleNamespace
from typing import Any

from config import readers
from sekali.conf import Conf, conf

#: The Django settings that these variables give. A variable with the full name wins.
UNPREFIXED: dict[str, Any] = {
    each.name: each.reader(each.attribute, default=None, **each.limits)
    for each in conf.declared()
    if readers.is_set(each.attribute) and not readers.is_set(each.name)
}
if not readers.is_set("SEKALI_REDIS_URL"):
    # Ignore $REDIS_URL. The broker, leases and the cache default to separate local databases.
    UNPREFIXED["SEKALI_REDIS_URL"] = ""
    for name, database in ("SEKALI_LOCKS_URL", 1), ("SEKALI_CACHE_URL", 2):
        if not readers.is_set(name):
            UNPREFIXED.setdefault(name, f"redis://localhost:6379/{database}")

#: Sekali's settings from the environment alone, since Django's settings are still being loaded.
environment = Conf(SimpleNamespace(**UNPREFIXED))
