from importlib import import_module

from django.apps import AppConfig


class TruthConfig(AppConfig):
    name = __package__

    def ready(self):
        """Let the commands know the Celery application, as a project's ``__init__.py`` does."""
        import_module(f"{__package__}.jobs")
