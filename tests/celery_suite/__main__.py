"""Run Celery's integration tests on plain Celery, and then with make_durable.

Every test that passes on plain Celery must pass again, and nearly all runs must be durable.
"""

import argparse
import json
import shutil
import sys
from dataclasses import asdict, replace

from deploy.local import TREE
from tests.celery_suite.side import run_side
from tests.celery_suite.source import celery_tests
from tests.celery_suite.verdict import Run, faults

DIRECTORY = TREE / ".local" / "celery-suite"
SIDES = ("plain", "durable")


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.celery_suite", description=__doc__)
    parser.add_argument("-k", metavar="EXPRESSION", help="select tests, as with pytest")
    parser.add_argument(
        "--side",
        choices=SIDES,
        help="run one side; the durable one is compared with the last plain run",
    )
    return parser.parse_args()


def main():
    options = parse()
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    last_plain = DIRECTORY / "plain" / "run.json"
    if options.side == "durable" and not last_plain.exists():
        sys.exit("There is no plain run to compare with. Run --side plain first.")
    source = celery_tests(DIRECTORY)
    selection = ["-k", options.k] if options.k else []
    if options.side != "durable":
        _run("plain", source, selection)
    if options.side == "plain":
        return
    durable = _run("durable", source, selection)
    plain = Run(**json.loads(last_plain.read_text()))
    if selection:
        selected = plain.outcomes.keys() & durable.outcomes.keys()
        plain = replace(plain, outcomes={test: plain.outcomes[test] for test in selected})
    print(
        f"{len(plain.passed & durable.passed)} of the {len(plain.passed)} tests that pass on plain "
        f"Celery pass. {durable.durable_runs} of {durable.runs} runs were durable."
    )
    if found := faults(plain, durable):
        sys.exit("\n".join(found))


def _run(side, source, selection):
    output = DIRECTORY / side
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir()
    print(f"{side}: the logs are in {output}", flush=True)
    run = run_side(side, source, output, selection)
    (output / "run.json").write_text(json.dumps(asdict(run), indent=2))
    print(f"{side}: {len(run.passed)} of {len(run.outcomes)} tests passed", flush=True)
    return run


if __name__ == "__main__":
    main()
