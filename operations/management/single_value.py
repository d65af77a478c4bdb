"""An argparse action for a filter that takes one value."""

import argparse
from typing import Any


class SingleValue(argparse.Action):
    """Stores an option's value, and rejects a different second one.

    argparse would keep only the last value, so a command would silently leave out calls.
    """

    def __call__(self, _parser: Any, namespace: Any, value: Any, _option: Any = None) -> None:
        if getattr(namespace, self.dest) not in (self.default, value):
            raise argparse.ArgumentError(
                self, "Use this filter only once. Run the command again for each value."
            )
        setattr(namespace, self.dest, value)
