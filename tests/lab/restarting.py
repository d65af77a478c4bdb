"""A supervisor: runs a command, and runs it again whenever SIGKILL has ended it.

SIGTERM is passed on. After any other end, the supervisor exits as the command has.
"""

import signal
import subprocess
import sys
import time


def main():
    stops = []
    signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
    while not stops:
        with subprocess.Popen(sys.argv[1:]) as command:
            while command.poll() is None and not stops:
                time.sleep(0.1)
            command.terminate()
        if command.returncode != -signal.SIGKILL:
            sys.exit(command.returncode)


if __name__ == "__main__":
    main()
