"""Compare Sekali with other tools, in turns on the same servers. It needs an idle machine.

The exit status says whether the measurements ran, not whether the targets were reached.
"""

import argparse
import json
import os
import shutil
import sys
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from inspect import isgenerator

from deploy.local import TREE
from deploy.local.server_account import server_account
from tests.bench.report import RATE, as_json, number, ratios, table
from tests.bench.sections import DRAINS, SECTIONS
from tests.bench.side import Side
from tests.lab.rabbitmq import rabbitmq
from tests.lab.services import Lab

_RESULT = TREE / ".local" / "bench.json"
#: Durable commits, unlike in tests, with the timestamps from which latency is read.
POSTGRES = {"fsync": "on", "full_page_writes": "on", "track_commit_timestamp": "on"}


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    add = parser.add_argument
    add("--rounds", type=int, default=3)
    add("--seconds", type=int, default=3, help="of each measurement of an API")
    add("--count", type=int, default=2000, help="jobs in each drain")
    add("--scale", type=float, default=1, help="factor for large sizes, such as 10,000 children")
    add("--only", nargs="+", action="extend", choices=SECTIONS, help="run these sections")
    add("--rabbitmq", action="store_true", help="only the drains of Sekali and Celery, on RabbitMQ")
    options = parser.parse_args()
    if min(options.rounds, options.seconds, options.count) < 1 or options.scale < 0.001:
        parser.error("--rounds, --seconds and --count start at 1, and --scale at 0.001")
    return options


def main():
    options = parse()
    if shutil.which("wrk") is None:
        sys.exit("wrk is missing. `make system-tools` installs it on Debian.")
    note = (
        f"{datetime.now(UTC):%Y-%m-%d}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} "
        f"before the start. --rounds {options.rounds} --seconds {options.seconds} "
        f"--count {options.count} --scale {options.scale:g}"
    )
    results, figures, env = [], {}, {}
    with closing(Lab(postgres_options=POSTGRES)) as lab, ExitStack() as servers:
        lab.postgres.start()
        lab.broker.start()
        if options.rabbitmq:
            rabbit = servers.enter_context(closing(rabbitmq(lab, server_account())))
            rabbit.start()
            env["BROKER_URL"] = rabbit.url
        for name in DRAINS if options.rabbitmq else options.only or SECTIONS:
            measured, comparisons = _measure(SECTIONS[name], lab, options, env)
            figures |= measured
            results += ratios(comparisons, measured)
    rates = {name: [one[RATE] for one in each] for name, each in figures.items() if RATE in each[0]}
    content = {"note": note, "ratios": as_json(results), "rates": rates, "figures": figures}
    _RESULT.write_text(json.dumps(content, indent=2) + "\n")
    print(f"\n{table(results)}\n\n{note}")


def _measure(section, lab, options, env):
    """Run each case once a round. Every other round goes backwards, to cancel out drift."""
    with lab.broker.client() as client:
        client.flushall()
    with ExitStack() as sides:
        cases, comparisons = section(
            lambda tool, **more: sides.enter_context(Side(lab, tool, **env, **more)), options
        )
        figures = {name: [] for name in cases}
        for turn in range(options.rounds):
            names = reversed(cases) if turn % 2 else cases
            for name, found in _in_turns({name: cases[name]() for name in names}).items():
                figures[name].append(found)
                shown = ", ".join(f"{number(value)} {unit}" for unit, value in found.items())
                print(f"{turn + 1}/{options.rounds} {name:28} {shown}", flush=True)
    return figures, comparisons


def _in_turns(results):
    """Advance the generators among the values in turns, and replace each by what it returns."""
    with ExitStack() as unfinished:
        while running := {name: one for name, one in results.items() if isgenerator(one)}:
            for name, generator in running.items():
                unfinished.callback(generator.close)
                try:
                    next(generator)
                except StopIteration as end:
                    results[name] = end.value
    return results


if __name__ == "__main__":
    main()
