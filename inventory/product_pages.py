"""Pages of the list of products, ordered by sku."""

from typing import Any, cast

from rest_framework.exceptions import NotFound, ValidationError
from rest_framework.pagination import Cursor, CursorPagination
from rest_framework.request import Request

from inventory.models import Product
from operations.http.pagination import NewestFirst
from operations.store.database import persistently

Page = dict[str, Any]


class ProductPagination(NewestFirst):
    """Cursor pagination like that of the other lists, but the cursor is a sku and the page may
    come from the cache."""

    ordering = "sku"

    def page_arguments(self, request: Request) -> dict[str, Any]:
        """The arguments of :func:`load_page` that a request asks for.

        :raises ValidationError: the cursor or the page size is invalid
        """
        self.page_size = self.get_page_size(request)
        self.base_url = request.build_absolute_uri()
        cursor = self.decode_cursor(request)
        return {
            "position": "" if cursor is None else str(cursor.position),
            "backward": int(cursor is not None and cursor.reverse),
            "page_size": self.page_size,
        }

    def response_body(self, page: Page, results: list[Any]) -> dict[str, Any]:
        """The page as clients see it, with the URLs of the next and the previous page."""
        return {
            "results": results,
            "next": self._link(page["next"], backward=False),
            "previous": self._link(page["previous"], backward=True),
            "page_size": self.page_size,
        }

    def decode_cursor(self, request: Request) -> Cursor | None:
        """
        :raises ValidationError: the cursor does not come from this list
        """
        try:
            cursor = CursorPagination.decode_cursor(self, request)
        except NotFound:
            cursor = Cursor(offset=0, reverse=False, position=None)
        if cursor is not None and not _is_valid(cursor):
            raise ValidationError({"cursor": ["This cursor is not valid for this list."]})
        return cursor

    def _link(self, position: str | None, *, backward: bool) -> str | None:
        if position is None:
            return None
        # The type stubs accept only numbers, but the position is a value of the ordering field.
        return self.encode_cursor(Cursor(0, backward, cast("Any", position)))


def load_page(position: str, backward: int, page_size: int) -> Page:
    """Read one page of skus.

    :param position: the page begins after this sku; empty: at the start of the list
    :param backward: 1: the page ends before ``position``; empty: at the end of the list
    :returns: ``skus``, and the positions of the ``next`` and ``previous`` page (None: no page)
    """
    skus = Product.objects.order_by("-sku" if backward else "sku").values_list("sku", flat=True)
    if position:
        skus = skus.filter(**{"sku__lt" if backward else "sku__gt": position})
    found = persistently(lambda: list(skus[: page_size + 1]))
    more, found = len(found) > page_size, found[:page_size]
    if backward:
        found.reverse()
    first, last = (found[0], found[-1]) if found else (position, position)
    beyond = bool(position)
    return {
        "skus": found,
        "next": last if (beyond if backward else more) else None,
        "previous": first if (more if backward else beyond) else None,
    }


def read_products(skus: list[str]) -> list[Product]:
    """Read the products with these skus, such as those of a page."""
    return persistently(lambda: list(Product.objects.filter(sku__in=skus)))


def _is_valid(cursor: Cursor) -> bool:
    """Our cursors are a sku. It is unique, so they need no offset."""
    return bool(cursor.position) and str(cursor.position).isprintable() and not cursor.offset
