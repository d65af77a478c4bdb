"""A worker receives a call from newer code, or from another service."""

from tests.differential.twins.harm import harm_of
from tests.lab.waiting import wait_until

RECEIPTS = "-c 1 -n receipts -Q receipts"


def new_argument(site):
    return _meet_old_worker(site, "order_receipt_by_sms", "fit the task", "unexpected keyword")


def link_to_new_task(site):
    return _meet_old_worker(site, "order_receipt_and_survey", "task_unknown", "unregistered task")


def _meet_old_worker(site, view, *complaints):
    """An old worker gets the call first, and is then replaced."""
    site.restart_with()
    old = site.add_worker(RECEIPTS, OLD_CODE="1")
    site.request(view)
    wait_until(lambda: any(text in old.output() for text in complaints))
    old.terminate()
    site.add_worker(RECEIPTS)
    if site.uses_sekali:
        site.finish()
    else:
        site.lose_messages()  # there are none left, so the open calls have vanished
    return harm_of(site, wanted=["sent"], happened=site.world.noted("receipt"))


def call_of_another_service(site):
    """The services share a broker, but the worker's database lacks the sender's rows."""
    site.restart_with()
    site.request("order_receipt_by_sms")
    site.column("WITH gone AS (DELETE FROM operations_operation) SELECT 1")
    worker = site.add_worker(RECEIPTS, SEKALI_DEPLOYMENT="billing")
    wait_until(lambda: site.world.noted("receipt") or "task_without_operation" in worker.output())
    site.finish()
    return harm_of(site, wanted=["sent"], happened=site.world.noted("receipt"))
