"""Translates command lines of Casty 0.6, in which `backup` and `certificates` took no verb.

A translation is only shown in an error. It is never run, because a mistyped verb looks like a path.
"""

from __future__ import annotations

import argparse
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from typing import Final, NoReturn, override

from casty.base.shell import shell_word

_CONNECTION_FLAGS: Final = ("seeds", "cluster", "tls-cert", "tls-key", "tls-ca", "config", "node-id")
_CHAIN_FLAGS: Final = ("chain", "skip-entries")
_ISSUE_FLAGS: Final = ("member", "administrator", "worker", "client", "host", "only")

type _Commands = list[list[str]]
"""The words of each new command, starting with its verb."""


def advice(command: str, words: Sequence[str], verbs: Collection[str]) -> str | None:
    """Return an error message with the new form of a command line, or None if it is not an old form.

    Args:
        command: "backup" or "certificates".
        words: The arguments that follow the command.
        verbs: The verbs that the command takes now.
    """
    translate = _translate_backup if command == "backup" else _translate_certificates
    try:
        path, commands = translate(words)
    except ValueError:
        return None
    if get_close_matches(path, verbs, cutoff=0.8):  # a verb, which may be misspelled
        return None
    lines = [" ".join(map(shell_word, ("casty", command, *each))) for each in commands]
    return (
        f"casty {command}: expected a verb ({', '.join(verbs)}); nothing was done.\n"
        f"If {path!r} is the path that you meant, run:\n"
        f"    {' && '.join(lines)}"
    )


class _OldParser(argparse.ArgumentParser):
    """A parser that takes one path, accepts abbreviated flags as 0.6 did, and raises ValueError on an error."""

    def __init__(self) -> None:
        super().__init__(add_help=False)
        self.add_argument("path")

    @override
    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


def _translate_backup(words: Sequence[str]) -> tuple[str, _Commands]:
    parser = _OldParser()
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--verify", action="store_true")
    action.add_argument("--list", action="store_true")
    action.add_argument("--take-over")
    for flag in (*_CONNECTION_FLAGS, *_CHAIN_FLAGS):
        parser.add_argument(f"--{flag}", dest=flag, nargs=1, action="append")
    old = parser.parse_args(words)

    chain_options = _options(old, _CHAIN_FLAGS)
    if old.take_over is not None:
        if chain_options:
            raise ValueError("a take-over applies to a whole archive")
        command = ["take-over", old.path, old.take_over]
    elif old.verify:
        command = ["verify", old.path, *chain_options]
    elif old.list or chain_options or "://" in old.path:
        command = ["list", old.path, *chain_options]
    else:
        command = ["create", old.path, *_options(old, _CONNECTION_FLAGS)]
    return old.path, [command]


def _translate_certificates(words: Sequence[str]) -> tuple[str, _Commands]:
    parser = _OldParser()
    for flag in _ISSUE_FLAGS:
        parser.add_argument(f"--{flag}", nargs="+", action="append")
    parser.add_argument("--days", nargs=1, action="append")
    parser.add_argument("--revoke", nargs="+", action="extend")
    parser.add_argument("--yes", action="store_true")
    step = parser.add_mutually_exclusive_group()
    step.add_argument("--new-authority", action="store_true")
    step.add_argument("--drop-old-authorities", action="store_true")
    old = parser.parse_args(words)

    # One command could take several steps, in this order.
    commands: _Commands = []
    if old.revoke:
        confirmation = ["--yes"] if old.yes else []
        commands.append(["revoke", old.path, *old.revoke, *confirmation])
    if old.new_authority:
        commands.append(["new-authority", old.path])
    if options := _options(old, (*_ISSUE_FLAGS, "days")):
        commands.append(["issue", old.path, *options])
    if old.drop_old_authorities:
        commands.append(["drop-old-authorities", old.path])
    return old.path, commands or [["issue", old.path]]


def _options(parsed: argparse.Namespace, flags: Sequence[str]) -> list[str]:
    """Return the words of every occurrence of `flags`, with their values."""
    words: list[str] = []
    for flag in flags:
        occurrences: list[list[str]] = getattr(parsed, flag) or []
        for values in occurrences:
            words += [f"--{flag}", *values]
    return words
