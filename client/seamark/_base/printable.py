"""Escapes control characters, so that a name in one of Seamark's lines can't control a terminal or begin a line."""


def printable(text: str) -> str:
    """The text with escapes in place of control characters, and of characters that can't be encoded."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
