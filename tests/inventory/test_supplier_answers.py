"""The client of the supplier, with answers that the sandbox does not give."""

import gzip
import json
import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest
from pytest_django import Settings

from inventory import supplier
from tests.lab.scripts import run_script
from tests.sandbox.canned import Canned, Seen, canned_server

pytestmark = pytest.mark.slow


def page(revision: int = 1, following: Any = None, **items: Any) -> Canned:
    listed = [{"sku": sku, "quantity": quantity} for sku, quantity in items.items()]
    content = {"revision": revision, "items": listed, "next": following}
    return Canned(body=json.dumps(content).encode())


def test_pages_of_two_revisions_are_never_combined(settings: Settings) -> None:
    """The fetch starts again when the snapshot changes between two pages."""
    answers = [
        page(1, 2, a=1),
        page(2, None, b=2),
        page(2, 2, a=2),
        page(2, None, b=2),
    ]
    with canned_server(lambda _: answers.pop(0)) as server:
        settings.SUPPLIER_URL = server.url
        assert supplier.fetch("1") == supplier.Snapshot(2, {"a": 2, "b": 2})
    asked = [seen.target.partition("?")[2].partition("&")[0] for seen in server.seen]
    assert asked == ["page=1", "page=2", "page=1", "page=2"]


def test_a_snapshot_that_changes_all_the_time_is_not_ready(settings: Settings) -> None:
    revisions = count()

    def changing(seen: Seen) -> Canned:
        return page(next(revisions), 2 if "page=1&" in seen.target else None)

    with canned_server(changing) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SnapshotChanging, match="changed during 4 fetches"):
            supplier.fetch("1")
    assert len(server.seen) == 8


@pytest.mark.parametrize("status", [401, 408, 429, 500, 503, 302, 204])
def test_other_statuses_mean_unavailable(settings: Settings, status: int) -> None:
    with canned_server(Canned(status, headers={"Location": "/"})) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SupplierUnavailable, match=str(status)):
            supplier.fetch("1")
    assert len(server.seen) == 1


def test_all_pages_share_one_time_limit(settings: Settings) -> None:
    """Each page is fast enough, but all together are not."""

    def slow(seen: Seen) -> Canned:
        time.sleep(0.2)
        return page(1, len(server.seen) + 1)

    settings.SUPPLIER_TIMEOUT = 0.5
    with canned_server(slow) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SupplierUnavailable):
            supplier.fetch("1")


def test_an_endless_answer_is_unavailable_after_the_time_limit(settings: Settings) -> None:
    """Each read is fast, but the body never ends."""

    def drops() -> Iterator[bytes]:
        while True:
            time.sleep(0.05)
            yield b" "

    settings.SUPPLIER_TIMEOUT = 0.5
    with canned_server(lambda _: Canned(body=drops())) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SupplierUnavailable, match="longer"):
            supplier.fetch("1")


def item(**members: Any) -> Canned:
    return Canned(body=json.dumps({"revision": 1, "items": [members], "next": None}).encode())


@pytest.mark.parametrize("body", [b"", b"<html>", b"\xff\xfe\x00", b"Bad gateway"], ids=repr)
def test_an_answer_of_something_else_is_unavailable(settings: Settings, body: bytes) -> None:
    """A proxy may show a page of its own with status 200."""
    with canned_server(Canned(body=body)) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SupplierUnavailable, match="not JSON"):
            supplier.fetch("1")


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (Canned(body=b'{"revision": 1, "items": ['), "Page 1: not JSON"),
        (Canned(body=b'{"a": ' * 100_000), "Page 1: not JSON"),
        (Canned(body=b"[" * 100_000), "Page 1: not JSON"),
        (Canned(body=b"[]"), "Page 1: not a JSON object"),
        (Canned(body=b"null"), "Page 1: not a JSON object"),
        (Canned(body=b"{}"), "items is not a list"),
        (Canned(body=b'{"revision": true, "items": []}'), "revision"),
        (Canned(body=b'{"revision": 1.5, "items": []}'), "revision"),
        (Canned(body=b'{"revision": 1, "items": {}}'), "items is not a list"),
        (Canned(body=b'{"revision": 1, "items": [1]}'), "line 1: not an object"),
        (item(quantity=1), "line 1: no proper sku"),
        (item(sku="", quantity=1), "no proper sku"),
        (item(sku="x" * 65, quantity=1), "no proper sku"),
        (item(sku="a\x00b", quantity=1), "no proper sku"),
        (item(sku="a", quantity=-1), "line 1: the quantity of a"),
        (item(sku="a", quantity=2**53), "quantity of a"),
        (item(sku="a", quantity=1.5), "quantity of a"),
        (item(sku="a", quantity="many"), "quantity of a"),
        (item(sku="a", quantity=float("inf")), "quantity of a"),
        (item(sku="a", quantity=None), "quantity of a"),
        (page(1, 1), "Page 1 is followed by page 1"),
        (page(1, 3), "followed by page 3"),
        (page(1, "more"), "Page 1: next"),
        (Canned(body=b" " * (supplier.MAX_PAGE_BYTES + 1)), "more than 1048576 bytes"),
        (Canned(body=gzip.compress(b" " * (supplier.MAX_PAGE_BYTES + 1))), "more than 1048576"),
        (Canned(body=gzip.compress(b"{}")[:-12] + b"damaged here"), "damaged gzip|not JSON"),
    ],
)
def test_broken_data_of_a_user_is_named(settings: Settings, answer: Canned, said: str) -> None:
    with canned_server(answer) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SupplierUnusable, match=said):
            supplier.fetch("1")


@pytest.mark.parametrize("quantity", [5, 5.0, "5", "5.0"])
def test_a_number_is_read_in_every_form(settings: Settings, quantity: object) -> None:
    with canned_server(item(sku="a", quantity=quantity)) as server:
        settings.SUPPLIER_URL = server.url
        assert supplier.fetch("1").items == {"a": 5}


@pytest.mark.parametrize(
    "encode",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.encode("latin-1"),
        lambda text: text.encode("utf-16"),
        lambda text: gzip.compress(text.encode()),
        lambda text: gzip.compress(text[:9].encode()) + gzip.compress(text[9:].encode()),
    ],
    ids=["BOM", "Latin-1", "UTF-16", "gzip", "gzip in two parts"],
)
def test_a_body_is_read_in_every_encoding(
    settings: Settings, encode: Callable[[str], bytes]
) -> None:
    """Also if the headers do not name it."""
    text = '{"revision": "3", "items": [{"sku": "café", "quantity": 3000000000}], "next": null}'
    with canned_server(Canned(body=encode(text))) as server:
        settings.SUPPLIER_URL = server.url
        assert supplier.fetch("1") == supplier.Snapshot(3, {"café": 3_000_000_000})


def test_an_empty_page_may_be_followed_by_another(settings: Settings) -> None:
    answers = [page(1, "2"), page(1, None, a=1)]
    with canned_server(lambda _: answers.pop(0)) as server:
        settings.SUPPLIER_URL = server.url
        assert supplier.fetch("1").items == {"a": 1}


@pytest.mark.parametrize("following", [None, "", 0, False])
def test_the_last_page_may_say_so_in_several_ways(settings: Settings, following: object) -> None:
    with canned_server(page(1, following, a=1)) as server:
        settings.SUPPLIER_URL = server.url
        assert supplier.fetch("1").items == {"a": 1}


def test_an_item_that_moves_to_the_next_page_is_no_second_one(settings: Settings) -> None:
    """The fetch starts again."""
    answers = [page(1, 2, a=1), page(1, None, a=1, b=2), page(1, 2, z=0, a=1), page(1, None, b=2)]
    with canned_server(lambda _: answers.pop(0)) as server:
        settings.SUPPLIER_URL = server.url
        assert supplier.fetch("1").items == {"z": 0, "a": 1, "b": 2}


@pytest.mark.parametrize("on", ["the same page", "two pages"])
def test_an_item_listed_twice_has_no_single_meaning(settings: Settings, on: str) -> None:
    def answer(seen: Seen) -> Canned:
        if on == "two pages":
            return page(1, 2 if "page=1&" in seen.target else None, a=1)
        return Canned(
            body=b'{"revision": 1, "next": null, "items":'
            b' [{"sku": "a", "quantity": 1}, {"sku": "a", "quantity": 1}]}'
        )

    with canned_server(answer) as server:
        settings.SUPPLIER_URL = server.url
        with pytest.raises(supplier.SupplierUnusable, match=r"line \d: a is listed twice"):
            supplier.fetch("1")


def test_the_number_of_pages_is_limited(settings: Settings) -> None:
    numbers = count(2)
    with canned_server(lambda _: page(1, next(numbers))) as server:
        settings.SUPPLIER_URL = server.url
        settings.SUPPLIER_TIMEOUT = 30
        with pytest.raises(supplier.SupplierUnusable, match="more than 200 pages"):
            supplier.fetch("1")
    assert len(server.seen) == supplier.MAX_PAGES


def test_fetches_share_one_connection(settings: Settings) -> None:
    with canned_server(page(1, None, a=1)) as server:
        settings.SUPPLIER_URL = server.url
        for _ in range(5):
            supplier.fetch("1")
    assert len({seen.peer for seen in server.seen}) == 1


_FORKING = """
import os, sys
from django.conf import settings
settings.configure(SUPPLIER_URL=sys.argv[1], SUPPLIER_TIMEOUT=10)
from inventory import supplier

supplier.fetch("1")
child = os.fork()
if child == 0:
    supplier.fetch("2")
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
supplier.fetch("1")
"""


def test_a_forked_child_opens_its_own_connection(settings: Settings) -> None:
    """A worker may fork after the client was used."""
    with canned_server(page(1, None, a=1)) as server:
        done = run_script(_FORKING, server.url)
    assert (done.returncode, done.stderr) == (0, "")
    parent, child, parent_again = server.seen
    assert child.peer != parent.peer
    assert parent_again.peer == parent.peer
