"""The middleware that Sekali provides for ``SEKALI_MIDDLEWARE``."""

from operations.calling.middleware.locale import Locale

__all__ = ["Locale"]
