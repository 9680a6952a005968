"""Checks that the labels of the surviving mechanical mutants still fit the JavaScript node."""

from tests.conformance.v8_coverage import SOURCES
from tests.mutants.mechanical import load_labels


def test_each_label_names_existing_code_and_gives_a_reason() -> None:
    for survivor in load_labels():
        assert SOURCES[survivor["file"]].count(survivor["find"]) == 1, survivor
        assert survivor["replace"] != survivor["find"], survivor
        assert survivor["label"] in ("harmless", "unsafe"), survivor
        assert survivor["reason"], survivor
