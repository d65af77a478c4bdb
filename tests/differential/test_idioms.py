"""Common ways to end, retry and lock give Celery's result, and a stored state that agrees."""

import json

import pytest

pytestmark = pytest.mark.slow

IDIOMS = "tests.differential.service.idioms"
#: The state of the ``AsyncResult``, the state of the stored call, and its attempts.
EXPECTED = {
    "raises_what_retry_returns": ("FAILURE", "dead", "retry dead"),
    "throttles_without_counting": ("SUCCESS", "done", "retry done"),
    "retries_before_its_start": ("SUCCESS", "done", "retry done"),
    "retries_in_its_call": ("SUCCESS", "done", "retry done"),
    "is_sent_on_commit": ("SUCCESS", "done", "retry done"),
    "retries_in_another_queue": ("FAILURE", "dead", "retry dead"),
    "raises_a_caught_retry_later": ("SUCCESS", "done", "retry done"),
    "counts_retries_in_an_argument": ("FAILURE", "dead", "retry dead"),
    "returns_after_its_last_retry": ("SUCCESS", "done", "retry done"),
    "retries_through_the_current_task": ("SUCCESS", "done", "retry done"),
    "retries_while_locked": ("FAILURE", "dead", "retry dead"),
    "expects_to_be_locked": ("FAILURE", "failed", "refused"),
    "skips_while_locked": ("PENDING", "done", "done"),
    "reports_its_failure": ("FAILURE", "dead", "dead"),
    "marks_itself_as_failed": ("FAILURE", "dead", "dead"),
    "returns_after_reporting_a_failure": ("SUCCESS", "done", "done"),
    "replaces_itself": ("SUCCESS", "done", "done"),
}
STORED = """
SELECT ARRAY[substr(o.kind, 8), (array_agg(state ORDER BY a.epoch DESC))[1],
    string_agg(outcome, ' ' ORDER BY a.epoch)]
FROM operations_operation AS o JOIN operations_attempt AS a ON operation_id = o.id GROUP BY o.kind
"""


@pytest.mark.parametrize("is_durable", [True])
def test_each_idiom_ends_as_on_plain_celery(new_service, broker):
    count = sum(len(attempts.split()) for *_, attempts in EXPECTED.values())
    results, runs = {}, {}
    for number, side in enumerate(("plain", "durable"), start=1):
        url = f"{broker.url.rpartition('/')[0]}/{number}"
        shop = new_service(
            side, url, durable=side == "durable", result_backend=url, imports=[IDIOMS]
        )
        shop.call(f"import {IDIOMS} as idioms; idioms.call_all()")
        shop.worker("-c 1 -Q celery,retries")
        runs[side] = [text for name, text in shop.runs(count * number) if name == side]
        shop.endings()
        # The only child takes this call when it has stored the result of its last idiom.
        last = "app.tasks['celery.accumulate'].delay().get()"
        printed = shop.call(f"import {IDIOMS} as idioms", last, "idioms.print_results()")
        results[side] = json.loads("".join(printed))
    assert (results["durable"], runs["durable"]) == (results["plain"], runs["plain"])
    stored = {name: rest for name, *rest in shop.column(STORED)}
    assert {
        name: (state, *stored[name]) for name, (state, _) in results["durable"].items()
    } == EXPECTED
