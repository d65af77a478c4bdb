"""Plain text tables for the output of commands."""

from collections.abc import Iterator, Sequence

from sekali.one_line import one_line


def aligned(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield one line for each row, with cells padded to the width of their column."""
    rows = [[one_line(cell) for cell in cells] for cells in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for cells in rows:
        line = "  ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True))
        yield line.rstrip()
