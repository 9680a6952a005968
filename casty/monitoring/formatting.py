"""Formats durations, counts and sentences for operators. Pure."""


def duration(seconds: float) -> str:
    """Format a duration, rounded down, such as "90 s", "5 min" or "3 d"."""
    for unit, size in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size:,.0f} {unit}"
    return f"{int(seconds)} s"


def counted(number: int, thing: str) -> str:
    """Format a count with its noun, such as "1 row" or "2 rows"."""
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def sentence(diagnosis: str) -> str:
    """Format a text such as "problem; reason; reason" as a sentence, and one indented line per reason."""
    first, *reasons = diagnosis.split("; ")
    return "\n  ".join([f"{first[0].upper()}{first[1:]}.", *reasons])
