"""Admin pages for dead letters, their causes, and the bulk actions that replay or discard them.

Start with ``letters``. ``groups`` shows the causes, and ``runs`` the bulk actions.
"""

from operations.admin.dead_letters.groups import LetterGroupAdmin
from operations.admin.dead_letters.letters import DeadLetterAdmin
from operations.admin.dead_letters.runs import ReplayRunAdmin

__all__ = ["DeadLetterAdmin", "LetterGroupAdmin", "ReplayRunAdmin"]
