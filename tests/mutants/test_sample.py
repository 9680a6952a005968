"""The sample of mutants is the same for one commit, and changes with the next."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mutants.sample import rotation_of, spread


def test_successive_samples_cover_every_mutant() -> None:
    samples = [spread(range(100), 24, rotation) for rotation in range(1098, 1103)]
    assert {len(set(sample)) for sample in samples} == {24}
    assert {item for sample in samples for item in sample} == set(range(100))
    assert spread("abc", 24, 1) == ["b", "c", "a"]
    assert spread("", 24, 1) == []


def test_mutant_sample_depends_on_the_commit_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    git = tmp_path / "git"
    git.write_text('#!/bin/sh\necho "$COMMIT"\n')
    git.chmod(0o755)
    found: list[int] = []
    for commit in ("7f3d881", "7f3d881", "8f70891"):
        monkeypatch.setenv("COMMIT", commit)
        found.append(rotation_of(tmp_path))
    assert found[0] == found[1] != found[2]


def test_mutant_sample_depends_on_the_source_code_without_git(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    found: list[int] = []
    for code in ("x = 1", "x = 1", "x = 2"):
        (tmp_path / "module.py").write_text(code)
        found.append(rotation_of(tmp_path))
    assert found[0] == found[1] != found[2]
