"""Cursor pagination for lists with the newest row first, so that new rows shift no page."""

import re
from typing import Any, NoReturn

from rest_framework.exceptions import NotFound, ValidationError
from rest_framework.pagination import Cursor, CursorPagination
from rest_framework.request import Request
from rest_framework.response import Response

from operations.http.etags import CACHE_CONTROL

_SEQ = re.compile(r"[0-9]{1,19}", re.ASCII)
_PAGE_SIZE = re.compile(r"[0-9]{1,4}", re.ASCII)
_BAD_CURSOR = "The cursor is not valid. Take it from 'next' or 'previous' of a page of this list."


class NewestFirst(CursorPagination):
    """Pages by ``seq``, the order of acceptance, newest first."""

    ordering = "-seq"
    page_size = 50
    page_size_query_param = "page_size"
    max_page_size = 200

    def decode_cursor(self, request: Request) -> Cursor | None:
        """Return the request's cursor, if it has one.

        :raises ValidationError: this list can't have given out that cursor
        """
        try:
            cursor = super().decode_cursor(request)
        except NotFound:
            _refuse("cursor", _BAD_CURSOR)
        if cursor is not None and (cursor.offset or not _is_seq(str(cursor.position or ""))):
            _refuse("cursor", _BAD_CURSOR)
        return cursor

    def get_page_size(self, request: Request) -> int:
        """Return the requested page size, or the default.

        :raises ValidationError: ``page_size`` is not a number from 1 to ``max_page_size``
        """
        given = request.query_params.get("page_size")
        if given is None:
            return self.page_size
        if not _PAGE_SIZE.fullmatch(given) or not 0 < int(given) <= self.max_page_size:
            _refuse("page_size", f"Enter a number from 1 to {self.max_page_size}.")
        return int(given)

    def get_paginated_response(self, data: Any) -> Response:
        return Response(
            {
                "results": data,
                "next": self.get_next_link(),
                "previous": self.get_previous_link(),
                "page_size": self.page_size,
            },
            headers={"Cache-Control": CACHE_CONTROL},
        )


def _is_seq(text: str) -> bool:
    return bool(_SEQ.fullmatch(text)) and int(text) < 2**63


def _refuse(name: str, why: str) -> NoReturn:
    raise ValidationError({name: [why]})
