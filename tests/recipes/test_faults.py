"""The recipes do what their pages promise. ``test_without_guards.py`` has the negative controls."""

import pytest

from tests.recipes.outcomes import EXPECTED, outcome, without_copies
from tests.recipes.project import RECIPES

pytestmark = pytest.mark.slow
each_recipe = pytest.mark.parametrize("recipe", RECIPES)


#: The tasks that become dead letters without their row. All others end quietly.
NEED_THEIR_ROW = {
    "refunds": {"pay_refund"},
    "trips": {"charge", "reserve", "undo_charge"},
    "parcels": {"refresh_parcel"},
}


def assert_unharmed(recipe, runs):
    expected = EXPECTED[recipe]
    assert runs
    for run in runs:
        copies = 2 if run["moment"] == "mail" else 1
        assert run["outcome"] == expected | {"inbox": expected["inbox"] * copies}


@each_recipe
def test_crashes_end_as_a_run_without_them(site, recipe):
    undisturbed = site(f"faults.undisturbed({recipe!r})")
    assert undisturbed == EXPECTED[recipe]
    assert without_copies(site(f"faults.crashes({recipe!r})")) == undisturbed


@each_recipe
def test_duplicate_requests_and_calls_have_one_effect(site, recipe):
    assert site(f"faults.duplicates({recipe!r})") == EXPECTED[recipe]


@pytest.mark.in_ci("mail", "orders")
@each_recipe
def test_a_timeout_at_any_moment_needs_no_operator(site, recipe):
    runs = site(f"faults.timeouts({recipe!r})")
    assert_unharmed(recipe, runs)
    assert not any(run["replayed"] for run in runs)


@pytest.mark.in_ci("invoices", "orders")
@each_recipe
def test_a_replay_finishes_what_a_bug_has_interrupted(site, recipe):
    runs = site(f"faults.bugs({recipe!r})")
    assert_unharmed(recipe, runs)
    assert any(run["replayed"] for run in runs)


@pytest.mark.in_ci("orders")
@pytest.mark.parametrize("recipe", ["orders", "seats", "parcels"])
def test_the_views_work_under_atomic_requests(site, recipe):
    assert_unharmed(recipe, site(f"faults.timeouts({recipe!r}, atomic_requests=True)"))


def assert_only_the_right_calls_are_dead(recipe, runs, *, except_for=frozenset()):
    assert runs
    dead = {task for run in runs for task in run["dead"]}
    assert dead == NEED_THEIR_ROW.get(recipe, set()) - except_for
    assert not any(run["pending"] for run in runs)


@each_recipe
def test_rows_are_deleted_while_calls_wait(site, recipe):
    runs = site(f"deletions.before_each_call({recipe!r}, retrying=False)")
    assert_only_the_right_calls_are_dead(recipe, runs)


@pytest.mark.in_ci("mail", "refunds")
@each_recipe
def test_rows_are_deleted_while_calls_retry(site, recipe):
    runs = site(f"deletions.before_each_call({recipe!r}, retrying=True)")
    assert_only_the_right_calls_are_dead(recipe, runs)


@pytest.mark.in_ci("crm", "invoices")
@pytest.mark.parametrize("recipe", [name for name in RECIPES if name != "seats"])  # it has no task
def test_rows_are_deleted_while_calls_run(site, recipe):
    """A running ``undo_charge`` returns the money, which leaves nothing to repair."""
    runs = site(f"deletions.at_each_moment({recipe!r})")
    assert_only_the_right_calls_are_dead(recipe, runs, except_for={"undo_charge"})


@pytest.mark.release
def test_each_charge_for_a_deleted_trip_is_settled_or_has_a_dead_letter(site):
    for run in site("deletions.at_each_moment('trips')"):
        charges, rooms, reversals, _ = run["result"]
        assert len(charges) <= len(rooms) + len(reversals) + len(run["dead"])


def test_a_refund_that_is_deleted_while_it_is_paid_has_a_dead_letter(site):
    runs = site("deletions.at_each_moment('refunds')")
    assert all(run["dead"] or run["result"][1] == ["paid"] for run in runs)


def test_a_deleted_batch_is_reported_whole_or_not_at_all(site):
    assert {tuple(run["result"]) for run in site("deletions.at_each_moment('usage')")} == {(), (7,)}


@pytest.mark.release
def test_a_task_that_fails_before_it_looks_for_its_row_becomes_a_dead_letter(site):
    assert site("deletions.product_during_an_outage()") == ["refresh_stock"]


def test_the_calls_of_a_deleted_tenant_end_quietly(site):
    assert site("deletions.tenant_with_a_retrying_and_a_waiting_call()") == [0, 0, []]


@pytest.mark.parametrize("moment", ["read", "write"])
def test_deleting_a_tenant_waits_for_a_running_call(site, moment):
    assert site(f"deletions.tenant_with_a_running_call({moment!r})") == [None, 0, 0, []]


def test_a_call_that_holds_its_tenant_lets_others_save_rows(site):
    assert site("deletions.row_saved_while_a_call_holds_its_tenant()") is None


def test_only_a_pending_payout_keeps_a_tenant(site):
    kept = ["ProtectedError", 1, ["paid", "pending"]]
    assert site("deletions.tenant_with_payouts('paid', 'pending')") == kept
    assert site("deletions.tenant_with_payouts('paid')") == [None, 0, []]


def test_a_rejected_refund_sends_no_receipt(site):
    assert site("situations.rejection('refunds', '/refunds')") == outcome([[], ["rejected"]])


def test_a_declined_card_reserves_no_room(site):
    nothing = outcome([[], [], [], ["declined", "declined"]])
    assert site("situations.rejection('trips', '/charges')") == nothing


def test_a_replay_pays_again_only_if_the_provider_has_forgotten_the_key(site):
    assert site("situations.replay_after_outage(keys_expire=False)") == [["pending"], 1]
    assert site("situations.replay_after_outage(keys_expire=True)") == [["pending"], 2]


def test_late_usage_joins_the_next_batch(site):
    assert site("situations.usage_during_a_retry()") == [7, 5]


def test_a_replay_in_march_creates_the_invoice_of_january(site):
    assert site("situations.invoice_replayed_months_later()") == ["2030-01"]


def test_only_a_bad_address_is_refused_and_other_mail_goes_on(site):
    assert site("situations.mail_after_reply(451)") == [["a", "b"], 0]
    assert site("situations.mail_after_reply(554)") == [["b"], 1]
    assert site("situations.mail_after_reply(250, to='')") == [["b"], 1]


def test_a_mail_that_is_not_confirmed_is_sent_only_once_more(site):
    assert site("situations.unconfirmed_mail(1)") == [2, 0]
    assert site("situations.unconfirmed_mail(20)") == [2, 1]


def test_a_temporary_refusal_does_not_use_up_the_second_try(site):
    assert site("situations.unconfirmed_mail(1, [451, 451])") == [2, 0]


def test_a_database_error_after_sending_repeats_no_mail(site):
    assert site("situations.mail_whose_task_fails_after_sending()") == [1, True]


def test_a_mail_records_when_it_was_sent(site):
    assert site("situations.time_of_a_mail()") == [None, True]


def test_a_mail_server_that_does_not_greet_is_tried_again(site):
    assert site("situations.mail_server_that_does_not_greet()") == [False, 1]


def test_a_mail_server_gets_ten_minutes_only_after_its_greeting(site):
    assert site("situations.mail_timeouts(45)") == [45, 600]
    assert site("situations.mail_timeouts(None)") == [30, 600]


def test_mail_works_with_a_backend_that_has_no_connection(site):
    assert site("situations.mail_without_smtp()") == ["Hello."]


def test_support_finds_a_sent_mail_by_its_name(site):
    assert site("situations.search_for_a_sent_mail('welcome-7')")
    assert not site("situations.search_for_a_sent_mail('welcome-8')")


def test_a_corrected_newsletter_reaches_everybody_and_replaces_only_the_cancelled_call(site):
    inbox = ["a@newsletter.test: Corrected.", "b@newsletter.test: Corrected."]
    assert site("situations.corrected_newsletter()") == [inbox, 3]


@pytest.mark.parametrize("ending", ["refusal", "deletion", "no id"])
def test_a_mail_that_is_not_known_to_be_cancelled_is_not_queued_again(site, ending):
    assert site(f"situations.mail_renewed_after({ending!r})") == ["Corrected.", 0]


def test_a_mail_that_may_have_arrived_is_neither_changed_nor_queued_again(site):
    assert site("situations.mail_renewed_after('unconfirmed and cancelled')") == ["Hello.", 0]


@pytest.mark.release
def test_a_newsletter_goes_on_after_fifty_subscribers(site):
    assert site("situations.long_newsletter()") == [51, 51]


def test_an_author_learns_that_a_move_came_too_late(site):
    assert site("situations.post_moved_as_it_becomes_due()") == {"moved": False, "published": 1}


def test_the_button_and_the_schedule_make_one_call(site):
    assert site("situations.button_clicked_as_the_post_becomes_due()") == [1, [{"text": "due"}]]


def test_the_last_seat_is_sold_once(site):
    assert site("situations.two_buyers_of_the_last_seat()") == [201, 400, [1]]


def test_a_file_is_imported_in_pages_with_a_total(site):
    seen = site("situations.file_import('Żółty чай')")
    assert seen == [[500, 501], [["Pen", "Żółty чай"], [501], [None], [501]]]


@pytest.mark.parametrize(
    "row",
    [
        None,
        {"sku": "cap"},
        {"sku": "cap", "name": None},
        {"sku": "c\0p", "name": "Cap"},
        {"sku": "c" * 201, "name": "Cap"},
    ],
)
def test_a_bad_row_ends_an_import_and_is_named(site, row):
    assert site(f"situations.import_with_the_row({row!r})") == {
        "rows_done": 2,
        "cursor": None,
        "error": "Row 3 needs a valid SKU and name.",
        "names": ["Pen"],
        "dead": 0,
    }


def test_an_older_import_keeps_a_newer_ones_rows(site):
    assert site("situations.correction_overtakes_an_import()") == ["New ink", "Pen"]


def test_a_worker_that_has_lost_its_lease_saves_no_old_stock(site):
    assert site("situations.stock_fetched_under_a_lost_lease()") == [7, 7]


def test_an_overlapping_poll_is_skipped(site):
    assert site("situations.overlapping_polls()") == [[], [1.25]]


def test_only_the_dead_letters_of_polls_are_discarded_after_a_day(site):
    everything = ["pay_refund", "poll_rates", "poll_rates"]
    assert site("situations.dead_letters_after_an_outage(hours=23)") == everything
    assert site("situations.dead_letters_after_an_outage(hours=25)") == ["pay_refund"]


@pytest.mark.parametrize("signature", ["", "wrong", "é"])
def test_an_event_with_a_wrong_signature_leaves_nothing(site, signature):
    body = '{"id": "e1", "parcel": "P-7"}'
    assert site(f"situations.event({body!r}, {signature!r})") == [403, 0, 0]


@pytest.mark.parametrize("body", ["{", "[]", "{}", r'{"id": "\u0000"}'])
def test_a_malformed_event_gets_400(site, body):
    assert site(f"situations.event({body!r})") == [400, 0, 0]


def test_an_event_about_no_parcel_is_accepted(site):
    assert site("""situations.event('{"id": "e1"}')""") == [202, 1, 0]


def test_an_early_event_waits_for_its_parcel(site):
    assert site("situations.event_before_its_parcel()") == ["delivered"]


def test_each_delivery_of_a_parcel_sends_one_mail(site):
    assert site("situations.parcel_is_delivered_twice()") == 2


def test_webhooks_use_the_proxy_and_keep_no_cookie_redirect_or_url(site):
    assert site("situations.first_deliveries('200', '307', '410', '500', 'internal')") == {
        "reached": ["200", "307", "410", "500"],
        "states": ["done", "failed", "pending", "pending", "pending"],
        "cookies": [],
        "url_is_logged": False,
        "url_is_in_error": False,
    }


def test_an_endpoint_that_is_still_working_on_an_event_is_asked_again(site):
    assert site("situations.first_deliveries('409')")["states"] == ["pending"]


def test_an_inactive_endpoint_loses_its_backlog(site):
    assert site("situations.backlog_of_an_inactive_endpoint()") == [[], []]


def test_eight_threads_share_one_refresh_after_a_401(site):
    assert site("situations.eight_threads_get_401()") == {"served": 8, "rotations": 1}


def test_a_new_token_survives_the_rollback_of_its_caller(site):
    assert site("situations.token_refreshed_before_a_rollback()") == ["refresh-1"]


def test_a_caller_that_has_locked_the_token_gets_an_error_instead_of_hanging(site):
    assert site("situations.caller_has_locked_the_token()") == "OperationalError"


def test_a_token_that_was_never_saved_ends_in_a_dead_letter(site):
    assert site("situations.new_token_is_lost()") == [["refresh-0"], 1]


def test_the_project_passes_its_system_checks(site):
    assert "no issues" in site.project.manage("check")
