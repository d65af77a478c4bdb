"""An operator who knows nothing about the jobs, and types the commands of the runbook's pages."""

import json
import shlex

from tests.docs.runbook import PAGES, code_in
from tests.lab.waiting import wait_until

#: The checks of ``doctor`` that complain of the dead letters themselves.
_ABOUT_LETTERS = {"dead letters", "causes", "operations"}


def says_finished(text):
    return "function had finished" in text


class Operator:
    def __init__(self, drill, dead_letters="sekali dead-letters"):
        """``dead_letters`` is the command's spelling in the release that the drill runs."""
        self.drill, self.dead_letters = drill, dead_letters

    def type(self, page, beginning, *options, letter=""):
        """Run the page's first command that begins with these words, and return its output."""
        lines = "".join(code_in(PAGES[page], "sh")).splitlines()
        line = next(line for line in lines if line.startswith(f"manage.py {beginning}"))
        line = line.replace("LETTER", str(letter)).replace("--task TASK", "")
        line = line.replace("sekali dead-letters", self.dead_letters)
        done = self.drill.attempt("-m", "django", *shlex.split(line, comments=True)[1:], *options)
        assert done.returncode == 0 or beginning == "doctor", done.stdout + done.stderr
        return done.stdout

    def follow_the_page_on_outages(self):
        """Replay the dead letters once ``doctor`` reports no other problem."""
        wait_until(lambda: not self._other_problems(), every=1)
        self.follow_the_page_on_dead_letters()

    def _other_problems(self):
        report = json.loads(self.type("outage.md", "doctor", "--json"))
        return {
            name: found for name, found in report.items() if found and name not in _ABOUT_LETTERS
        }

    def follow_the_page_on_dead_letters(self):
        """Remove the cause, and replay each letter unless it says that its work is done."""
        page = "dead-letters.md"
        self.drill.correct_the_bug()
        for letter in json.loads(self.type(page, "sekali dead-letters list", "--json")):
            shown = self.type(page, "sekali dead-letters show", letter=letter["id"])
            action = "discard" if says_finished(shown) else "replay"
            self.type(page, f"sekali dead-letters {action} LETTER", "--wait", letter=letter["id"])
