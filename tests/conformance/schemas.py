"""A validator for the subset of JSON Schema that this project uses. Unknown keywords are errors."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

_TYPES: Final[dict[str, type | tuple[type, ...]]] = {
    "object": dict, "array": list, "string": str, "boolean": bool, "integer": int, "number": (int, float),
}  # fmt: skip
_ANNOTATION_KEYWORDS: Final = {"$schema", "$defs", "title", "description"}


def validation_errors(
    value: Any, schema: dict[str, Any], root: dict[str, Any] | None = None, at: str = "$"
) -> list[str]:
    """Validate `value` against a JSON schema, and return a message for each violation."""
    return list(_validation_errors(value, schema, schema if root is None else root, at))


def _validation_errors(value: Any, schema: dict[str, Any], root: dict[str, Any], at: str) -> Iterator[str]:
    for keyword, wanted in schema.items():
        match keyword:
            case "$ref":
                yield from _validation_errors(value, root["$defs"][wanted.rpartition("/")[2]], root, at)
            case "type":
                if not isinstance(value, _TYPES[wanted]) or (isinstance(value, bool) and wanted != "boolean"):
                    yield f"{at} is {value!r:.40}, not of type {wanted}"
            case "const":
                if value != wanted:
                    yield f"{at} is {value!r:.40}, not {wanted!r}"
            case "enum":
                if value not in wanted:
                    yield f"{at} is {value!r:.40}, none of {wanted}"
            case "pattern":
                if isinstance(value, str) and re.search(wanted, value) is None:
                    yield f"{at} is {value!r:.40}, which does not match {wanted}"
            case "minimum":
                if value < wanted:
                    yield f"{at} is {value}, less than {wanted}"
            case "exclusiveMinimum":
                if value <= wanted:
                    yield f"{at} is {value}, not more than {wanted}"
            case "minItems":
                if len(value) < wanted:
                    yield f"{at} has {len(value)} items, fewer than {wanted}"
            case "required":
                yield from (f"{at} lacks {name}" for name in wanted if name not in value)
            case "items":
                for number, item in enumerate(value):
                    yield from _validation_errors(item, wanted, root, f"{at}[{number}]")
            case "properties":
                for name, rule in wanted.items():
                    if name in value:
                        yield from _validation_errors(value[name], rule, root, f"{at}.{name}")
            case "additionalProperties":
                for name in value.keys() - schema.get("properties", {}).keys():
                    if wanted is False:
                        yield f"{at} has {name}, which the schema does not list"
                    else:
                        yield from _validation_errors(value[name], wanted, root, f"{at}.{name}")
            case _:
                assert keyword in _ANNOTATION_KEYWORDS, f"{at}: {keyword} is not a supported keyword"
