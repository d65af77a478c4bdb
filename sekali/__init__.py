"""The parts of Sekali that can be imported before Django has loaded its apps, such as settings.

PYTEST_DONT_REWRITE: pytest would otherwise warn if a project imports this package before it starts.
"""

__version__ = "0.18.0"
