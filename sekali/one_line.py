"""Users' text in output that has one entry on each line."""


def one_line(text: object) -> str:
    """Escape line feeds, and every other character that is not seen or changes how others look.

    These are control characters, which a terminal obeys, and marks that turn the direction of a
    text, so that it reads as another one.
    """
    if (text := str(text)).isprintable():
        return text
    return "".join(
        char if char.isprintable() else "\\n" if char == "\n" else f"\\u{ord(char):04x}"
        for char in text
    )


def quoted(text: str) -> str:
    """Several lines, such as a traceback, each marked so that it cannot pass for an entry."""
    return "\n".join(f"    | {one_line(line)}" for line in text.rstrip("\n").split("\n"))
