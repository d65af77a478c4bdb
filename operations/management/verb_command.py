"""The base class of the commands ``manage.py sekali NOUN VERB``."""

from typing import ClassVar

from operations.management.lock_waits import LockLimitedCommand


class VerbCommand(LockLimitedCommand):
    """The command for one verb.

    It adds only that verb's arguments, so no option can turn a verb that reads into one that acts.
    """

    #: The help of each verb that the class implements.
    verbs: ClassVar[dict[str, str]]

    def __init__(self, verb: str) -> None:
        super().__init__()
        self.verb, self.help = verb, self.verbs[verb]
