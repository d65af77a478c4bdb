"""A Django project that has either the code in ``plain`` or that in ``with_sekali``."""
