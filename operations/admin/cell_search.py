"""Searches the rendered cells of an admin list for a text.

A cell may contain a sentence or a timetable that no database column holds. So when a list's
ordinary search finds nothing, its first rows are rendered and compared with the text.
"""

import html
import re
from typing import Any

from django.contrib.admin.utils import lookup_field
from django.core.exceptions import ObjectDoesNotExist
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.html import conditional_escape, strip_tags

from operations.operators.search.copied_text import CUT, comparable

#: The maximum number of rows that one search renders.
PRINTED = 500


def printing(model_admin: Any, request: HttpRequest, rows: QuerySet[Any], text: str) -> list[Any]:
    """Return the primary keys of those among the first rows whose cells have this text."""
    first = list(rows[:PRINTED])
    model_admin.annotate_page(first)
    columns, wanted = model_admin.get_list_display(request), comparable(text).lower()
    # Whole words only, so that the number 7 doesn't find each row with a 7 in its time.
    words = re.compile(rf" \(?{re.escape(wanted)}[).,;]* ")

    def has_text(row: Any) -> bool:
        cells = (_cell(model_admin, row, name) for name in columns)
        line = comparable(html.unescape(strip_tags(" ".join(cells).replace("<div", " <div"))))
        return bool(words.search(f" {line.lower().replace(CUT + ' ', ' ')} "))

    return [row.pk for row in first if has_text(row)]


def _cell(model_admin: Any, row: Any, column: Any) -> str:
    try:
        return conditional_escape(lookup_field(column, row, model_admin)[2] or "")
    except ObjectDoesNotExist:  # a related row is missing, so the cell shows only a dash
        return ""
