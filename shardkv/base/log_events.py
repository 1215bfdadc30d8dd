"""The format of a log message: `event key=value ...`. Pure."""


def event(name: str, /, **fields: object) -> str:
    """Format a log message: the name of the event and its fields as key=value, quoted if they contain spaces."""
    return " ".join([name, *(f"{key}={_quoted(value)}" for key, value in fields.items())])


def _quoted(value: object) -> str:
    text = str(value)
    plain = text and text.isprintable() and not any(character.isspace() or character in "\"'=" for character in text)
    return text if plain else repr(text)
