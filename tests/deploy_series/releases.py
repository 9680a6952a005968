"""The releases of `boxoffice`. Each follows its row of "Changed classes" in operations/upgrade.md."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

type Files = dict[str, str]
"""The source code of a release, by file name."""

ORDERS = "Pay", "Hold", "Booking", "Sold"
"""The command, which its result contains, the actor's message, its state and reply, and the topic's message."""


def replace(files: Files, name: str, old: str, new: str) -> None:
    assert old in files[name], f"{name} does not contain {old!r}"
    files[name] = files[name].replace(old, new)


def extend_classes(files: Files, name: str, lines: str) -> None:
    """Append lines to the body of each class in `ORDERS`."""
    body = rf"^class ({'|'.join(ORDERS)})\b.*\n(\n?    .*\n)+"
    files[name], count = re.subn(body, lambda match: match[0] + lines, files[name], flags=re.MULTILINE)
    assert count == len(ORDERS)


def add_a_field(files: Files) -> None:
    extend_classes(files, "model.py", '    note: str = ""\n')
    replace(files, "service.py", "self.printed = 0", "self.printed = 0\n        self.notes = 0")
    replace(
        files, "service.py", "ctx.send_after", "self.notes += bool(msg.note)\n" + 16 * " " + "ctx.send_after"
    )
    replace(files, "service.py", "self.printed}", 'self.printed, "notes": self.notes}')


def rename_a_field(files: Files) -> None:
    replace(files, "model.py", "customer", "buyer")
    replace(files, "model.py", "Query, Request", "Query, Request, stored_as")
    for name in ORDERS:
        header = f"@dataclass(frozen=True)\nclass {name}"
        replace(files, "model.py", header, f'@stored_as(buyer="customer")\n{header}')
    replace(files, "service.py", "customer", "buyer")
    replace(files, "service.py", "self.held", "self.taken")
    replace(files, "service.py", "class Event", '@casty.stored_as(taken="held")\nclass Event')


MIGRATE = """
    @staticmethod
    def migrate(stored: dict) -> dict:
        stored.pop("coupon", None)
        return stored
"""


def remove_a_field(files: Files) -> None:
    replace(files, "model.py", '    coupon: str = ""\n', "")
    extend_classes(files, "model.py", MIGRATE)
    replace(files, "service.py", "        self.coupons = 0\n", "")
    replace(files, "service.py", "                self.coupons += bool(msg.coupon)\n", "")


def move_the_classes(files: Files) -> None:
    files["messages.py"] = files.pop("model.py")
    replace(files, "service.py", "from .model ", "from .messages ")


SEATS_MAX = 4
VALIDATION = f"""
    def __post_init__(self) -> None:
        if self.seats > {SEATS_MAX}:
            raise ValueError("too many seats")
"""


def add_a_validation_rule(files: Files) -> None:
    extend_classes(files, "messages.py", VALIDATION)


FEE_CENTS = 150
FEE = f"""
        if at.version >= 1:
            cents += {FEE_CENTS}"""


def change_a_rule_of_the_log(files: Files) -> None:
    replace(files, "service.py", "seats * SEAT_CENTS", "seats * SEAT_CENTS" + FEE)
    replace(files, "service.py", "clients=True", "clients=True, version=1")


def drop_the_future_import(files: Files) -> None:
    for name in ("messages.py", "service.py"):
        replace(files, name, "from __future__ import annotations\n\n", "")


@dataclass(frozen=True)
class Release:
    name: str
    files: Files

    def write(self, parent: Path) -> Path:
        """Write the package into a folder of its own, unless it is there already, and return that folder."""
        package = parent / self.name / "boxoffice"
        if not package.exists():
            package.mkdir(parents=True)
            for name, text in self.files.items():
                (package / name).write_text(text, encoding="utf-8")
        return package.parent

    def edited(self, edit: Callable[[Files], None]) -> Release:
        files = self.files.copy()
        edit(files)
        return Release(edit.__name__, files)


_SOURCES = Path(__file__).with_name("boxoffice").glob("*.py")

FIRST = Release("first", {path.name: path.read_text(encoding="utf-8") for path in _SOURCES})
ADDED = FIRST.edited(add_a_field)
RENAMED = ADDED.edited(rename_a_field)
REMOVED = RENAMED.edited(remove_a_field)
MOVED = REMOVED.edited(move_the_classes)
VALIDATED = MOVED.edited(add_a_validation_rule)
WITH_FEE = VALIDATED.edited(change_a_rule_of_the_log)
LAST = WITH_FEE.edited(drop_the_future_import)
