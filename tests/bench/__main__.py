"""Compare Sekali with other tools and with its last release, on the same servers.

It needs an idle machine. The exit status says whether the measurements ran, not what they found.
"""

import argparse
import json
import math
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from deploy.local import TREE
from deploy.local.server_account import server_account
from tests.bench import report, rounds
from tests.bench.sections import SECTIONS
from tests.bench.side import WORKERS, Side
from tests.lab.rabbitmq import rabbitmq
from tests.lab.services import Lab
from tests.upgrade.releases import PREVIOUS

#: Durable commits, unlike in tests, with the timestamps from which latency is read.
POSTGRES = {"fsync": "on", "full_page_writes": "on", "track_commit_timestamp": "on"}
#: The rounds in which a figure that has worsened is measured again.
RERUN = 3


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    add = parser.add_argument
    add("--main", action="store_true", help="only the main comparisons, with Celery and Dramatiq")
    add("--only", nargs="+", action="extend", choices=SECTIONS, help="run these sections")
    add("--sides", nargs="+", action="extend", choices=WORKERS, help="run these tools")
    add("--cases", nargs="+", action="extend", metavar="TEXT", help="cases with this in their name")
    add("--rounds", type=int, help="of every case; default: one to three, depending on the case")
    add("--minutes", type=float, default=25, help="leave out later rounds to end in this time")
    add("--seconds", type=int, default=3, help="of each measurement of an API or of enqueueing")
    add("--scale", type=float, default=1, help="factor for all numbers of jobs and rows")
    add("--connections", type=int, help="for each process of sekali_worker --threads")
    add("--rabbitmq", action="store_true", help="the drains of Sekali and Celery on RabbitMQ")
    add("--against", metavar="COMMIT", default=PREVIOUS, help="instead of the last release")
    options = parser.parse_args()
    counts = (options.rounds, options.seconds, options.connections)
    if any(each is not None and each < 1 for each in counts) or options.scale < 0.05:
        parser.error("--rounds, --seconds and --connections start at 1, and --scale at 0.05")
    if options.rabbitmq:
        options.only = options.only or ["waiting", "drain", "no-op", "locking"]
        options.sides = options.sides or ["sekali", "celery"]
    options.only = list(dict.fromkeys(options.only or SECTIONS))
    options.sides = options.sides or list(WORKERS)
    return options


def main():
    options, began = parse(), time.monotonic()
    _require_programs(options)
    # Each call in flight needs a socket in the service and in a worker.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    now = datetime.now(UTC)
    path = TREE / ".local" / "bench" / f"{now:%Y%m%d-%H%M%S}.md"
    path.parent.mkdir(parents=True, exist_ok=True)
    note = (
        f"{now:%Y-%m-%d}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} before the start. "
        f"Options: {' '.join(sys.argv[1:]) or 'none'}. "
        f"A change is the ratio to {options.against}."
    )
    texts, stored, everything = [note], {}, []
    with closing(Lab(postgres_options=POSTGRES)) as lab:
        lab.postgres.start()
        lab.broker.start()
        for position, name in enumerate(options.only):
            section, started = SECTIONS[name], time.monotonic()
            share = section.seconds / sum(SECTIONS[n].seconds for n in options.only[position:])
            deadline = started + share * (began + 60 * options.minutes - started)
            figures, errors, found = _measure(section, lab, options, deadline)
            if not figures:
                continue
            everything += found
            seconds = round(time.monotonic() - started)
            stored[name] = {"seconds": seconds, "figures": figures, "errors": errors}
            tables = f"{report.goal_table(found)}\n\n{report.figure_table(figures)}"
            texts.append(f"### {section.title}\n\n{tables}")
            path.write_text("\n\n".join(texts) + "\n")
            path.with_suffix(".json").write_text(json.dumps({"note": note, **stored}, indent=2))
            print(f"\n{tables}\n\n{name} took {seconds} s.", flush=True)
    if not stored:
        sys.exit("These options select no case.")
    if len(stored) > 1:
        summary = f"### Main comparisons, and regressions\n\n{report.summary(everything)}"
        path.write_text("\n\n".join([*texts, summary]) + "\n")
        print(f"\n{summary}")
    print(f"\nThe run took {(time.monotonic() - began) / 60:.1f} minutes. Its tables are in {path}")
    failed = [f"{name}: {case}" for name, one in stored.items() for case in one["errors"]]
    # The earlier commit fails at a feature that it lacks.
    if failed := [case for case in failed if not case.endswith(report.EARLIER)]:
        sys.exit("\n".join(["These cases failed:", *failed]))


def _require_programs(options):
    """Now, and not after the first ten minutes."""
    programs = ["wrk", *["/usr/sbin/pgbouncer"] * ("idle" in options.only)]
    if options.rabbitmq or any(SECTIONS[name].is_on_rabbitmq for name in options.only):
        programs.append("/usr/sbin/rabbitmq-server")
    for program in programs:
        if shutil.which(program) is None:
            sys.exit(f"{program} is missing. `make system-tools` installs it on Debian.")


def _measure(section, lab, options, deadline):
    with ExitStack() as sides:
        broker = lab.broker
        if options.rabbitmq or section.is_on_rabbitmq:
            broker = sides.enter_context(closing(rabbitmq(lab, server_account())))

        def side(tool, commit=None, **more):
            source = commit and _export(commit, lab.directory)
            return sides.enter_context(Side(lab, broker, tool, source=source, **more))

        cases, comparisons = section.define(side, options)
        wanted = report.main_cases(comparisons) if options.main else cases
        selected = {
            name: replace(case, rounds=options.rounds or case.rounds)
            for name, case in cases.items()
            if name in wanted
            and case.side.tool in options.sides
            and any(text.lower() in name.lower() for text in options.cases or [""])
        }
        earlier, _ = section.define(partial(side, commit=options.against), options)
        selected = _with_earlier(selected, earlier)
        if selected:
            print(f"\n{section.title}", flush=True)
            broker.start()
        figures, errors = rounds.run(selected, deadline)

        def rerun(names):
            print("These figures have worsened, so they are measured again.", flush=True)
            again = {name: replace(selected[name], rounds=RERUN) for name in sorted(names)}
            found, new_errors = rounds.run(again, math.inf)
            errors.update(new_errors)
            return found

        return figures, errors, report.with_regressions(report.results(comparisons, figures), rerun)


@cache
def _export(commit, directory):
    """Only the library, so that both commits run the jobs of this one."""
    source = Path(tempfile.mkdtemp(prefix="earlier_", dir=directory))
    archive = ["git", "archive", commit, "operations", "locks", "sekali"]
    files = subprocess.check_output(archive, cwd=TREE)
    subprocess.run(["tar", "x"], input=files, cwd=source, check=True)
    return source


def _with_earlier(cases, earlier):
    """Follow each of Sekali's cases with the same case on the earlier commit."""
    pairs = {}
    for name, case in cases.items():
        pairs[name] = case
        if case.side.tool == "sekali":
            pairs[name + report.EARLIER] = replace(earlier[name], rounds=case.rounds)
    return pairs


if __name__ == "__main__":
    main()
