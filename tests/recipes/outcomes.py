"""What the provider and the customer must have got at the end of each of ``drills.stories``."""


def outcome(result, *inbox):
    return {"result": result, "inbox": list(inbox), "queued": len(inbox), "unfinished": []}


def without_copies(seen):
    """SMTP has no key, so a crash repeats a mail. ``queued`` still shows a mail queued twice."""
    return seen | {"inbox": sorted(set(seen["inbox"]))}


EXPECTED = {
    "orders": outcome([[{"sku": "pen"}], [True]]),
    "refunds": outcome(
        [[{"charge": "c1", "amount": 500}], ["paid"]], "a@refunds.test: The money is on its way."
    ),
    "trips": outcome(
        [[100, 200], [{"hotel": "free"}], [{"charge": "for-b"}], ["booked", "refunded"]]
    ),
    "usage": outcome([7]),
    "invoices": outcome([1250], "a@invoices.test: Please pay $12.50."),
    "mail": outcome([], "a@mail.test: Hello."),
    "newsletter": outcome([], "a@newsletter.test: News.", "b@newsletter.test: News."),
    "posts": outcome([[{"text": "due"}], ["published", "scheduled"]]),
    "seats": outcome([[1], [1]], "a@seats.test: You have seat 1."),
    "catalog": outcome([["Ink", "Pen"], [2], [None], [2]]),
    "stock": outcome([[7], [7]]),
    "exports": outcome(
        [["2030-01-02,100", "2030-01-02,200"]], "a@exports.test: Your file is ready."
    ),
    "tenants": outcome([["staying"], ["staying"]]),
    "rates": outcome([1.25]),
    "parcels": outcome(["delivered"], "a@parcels.test: Your parcel has arrived."),
    "hooks": outcome([[{"type": "paid"}], [True]]),
    "crm": outcome([["lead@crm.test"], ["refresh-1"], 1]),
}
