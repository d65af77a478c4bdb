"""Run ``manage.py check``, and print the number of modules and the seconds of CPU."""

import sys
import time

from django.core.management import execute_from_command_line

execute_from_command_line(["manage.py", "check"])
sys.stdout.write(f"{len(sys.modules)} {time.process_time()}\n")
