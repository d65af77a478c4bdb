"""Escapes users' text for output that has one entry on each line."""


def one_line(text: object) -> str:
    """Escape line feeds and every other unprintable character.

    That includes control characters, which a terminal obeys, and direction marks, which can
    disguise a text.
    """
    if (text := str(text)).isprintable():
        return text
    return "".join(
        char if char.isprintable() else "\\n" if char == "\n" else f"\\u{ord(char):04x}"
        for char in text
    )


def quoted(text: str) -> str:
    """Prefix each line of a text, such as a traceback, with ``|``, so none looks like an entry."""
    return "\n".join(f"    | {one_line(line)}" for line in text.rstrip("\n").split("\n"))
