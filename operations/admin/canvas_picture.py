"""Lays out a canvas from top to bottom. The template draws it as SVG."""

import uuid
from collections import defaultdict
from typing import Any

from django.utils.text import Truncator

from operations.celery.canvas.outline import Box, Outline
from operations.templatetags.sekali_admin import state_label

#: Sizes in pixels. A box for several calls has a bar of their states, and is twice as wide.
WIDTH, HEIGHT, GAP, DESCENT, PADDING = 168, 48, 12, 26, 10
LETTER = 7


def picture(outline: Outline, shown: uuid.UUID) -> dict[str, Any]:
    """Return the size of the canvas's picture, its boxes and the lines between them.

    :param shown: the id of the call whose page has the picture, and whose box is highlighted
    """
    depths: dict[Box, int] = {}
    rows, earlier = defaultdict(list), outline.in_order()
    for box in earlier:
        depths[box] = max((depths[before] + 1 for before in box.after), default=0)
        rows[depths[box]].append(box)
    centres: dict[Box, int] = {}
    for depth in sorted(rows):
        _place(rows[depth], centres)
    left = min(centres[box] - _width(box) // 2 for box in centres) - 2
    at = {box: (centres[box] - left, 2 + depths[box] * (HEIGHT + DESCENT)) for box in depths}
    return {
        "width": max(x + _width(box) // 2 for box, (x, _) in at.items()) + 2,
        "height": max(y for _, y in at.values()) + HEIGHT + 2,
        "boxes": [_drawn(box, *at[box], shown) for box in at],
        "lines": [
            (_line(at[before], at[box]), box.unsent)
            for box in at
            for before in box.after
            # Skip a line if the box is also reached through a later box. For example, a replaced
            # task reaches the chord's body through its replacement.
            if not any(before in earlier[other] for other in box.after)
        ],
    }


def _place(row: list[Box], centres: dict[Box, int]) -> None:
    """Add a row's boxes to ``centres``, centred below their predecessors where there is room."""
    families = defaultdict(list)
    for box in row:
        families[sum(centres[each] for each in box.after) // max(len(box.after), 1)].append(box)
    free = None
    for centre, boxes in sorted(families.items()):
        start = centre - sum(_width(box) + GAP for box in boxes) // 2
        free = start if free is None else max(free, start)
        for box in boxes:
            centres[box] = free + (_width(box) + GAP) // 2
            free += _width(box) + GAP


def _width(box: Box) -> int:
    return 2 * WIDTH if len(box.calls) > 1 else WIDTH


def _line(start: tuple[int, int], end: tuple[int, int]) -> str:
    return f"M{start[0]} {start[1] + HEIGHT}V{end[1] - DESCENT // 2}H{end[0]}V{end[1]}"


def _drawn(box: Box, centre: int, top: int, shown: uuid.UUID) -> dict[str, Any]:
    room = _width(box) - 2 * PADDING
    return {
        "x": centre - _width(box) // 2,
        "y": top,
        "width": _width(box),
        "height": HEIGHT,
        "name": box.name,
        "label": Truncator(box.name.rpartition(".")[2]).chars(room // LETTER),
        "summary": box.summary(lambda call: state_label(call.shown_state)),
        "state": "unsent" if box.unsent else next(iter(box.counts())),
        "is_shown": any(call.id == shown for call in box.calls),
        "call": box.calls[0] if len(box.calls) == 1 else None,
        "group": box.calls[0].place.get("group") if box.calls else None,
        "bar": _bar(box, room) if len(box.calls) > 1 else [],
    }


def _bar(box: Box, room: int) -> list[tuple[str, int, int]]:
    """Return the state, start and width of each segment of a box's bar.

    Segments have a minimum width, so that one call in ten thousand is still visible.
    """
    least, start, segments, counts = 4, PADDING, [], box.counts()
    for state, count in reversed(counts.items()):
        width = least + (room - least * len(counts)) * count // box.size
        segments.append((state, start, width))
        start += width
    return segments
