#!/usr/bin/env python3
"""Generate the pages of `casty/docs/reference` that are derived from the code."""

import argparse
import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import casty.cli.arguments
import casty.errors
from casty import ActorSystem, CastyError, DistributedActorSystem, connect
from casty.cli.console import complain, program
from casty.cli.node.settings import SETTINGS
from casty.client.client import ClientParts
from casty.monitoring.metrics import METRICS

FOLDER = Path(__file__).resolve().parent.parent / "casty" / "docs" / "reference"
NOTE = "<!-- Written by tools/references.py. Change the code, not this page. -->"

type Row = tuple[str, str]  # An argument's spelling and its help text.
type Groups = Mapping[str, Sequence[Row]]  # Groups of options, by the Markdown link to their table.


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    for row in (header, ["---"] * len(header), *rows):
        yield f"| {' | '.join(cell.replace('|', r'\|') for cell in row)} |"


def metrics() -> Iterator[str]:
    yield "# Metrics\n"
    yield "See [Monitoring](../operations/monitor.md) for how to collect these metrics. Nodes omit metrics"
    yield "that don't apply, such as disk usage on an in-memory node. Counters reset when a node restarts.\n"
    yield from table(
        ("name", "type", "labels", "meaning"),
        ((f"`casty_{name}`", of.kind, ", ".join(of.labels), of.help) for name, of in METRICS.items()),
    )


def _keywords(
    function: Callable[..., object], described: Callable[..., object], *, omit: str = ""
) -> Iterator[str]:
    """Tabulate the parameters of `function`, using the Args section in the docstring of `described`."""
    meanings: dict[str, str] = {}
    section = re.search(r"(?m)^Args:\n((?:    .*\n?)+)", inspect.getdoc(described) or "")
    for name, text in re.findall(r"(?m)^    (\w+): (.*(?:\n     .*)*)", section[1] if section else ""):
        meanings[name] = " ".join(text.split())
    # The public signature takes precedence, because it may add a default.
    parameters = {**inspect.signature(function).parameters, **inspect.signature(described).parameters}
    rows: list[Sequence[str]] = []
    for name, parameter in parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD or name == omit:
            continue
        if name not in meanings:
            raise ValueError(
                f"the option {name!r} has no description; "
                f"add it to the Args section in the docstring of {described.__qualname__}"
            )
        default = "required" if parameter.default is parameter.empty else f"`{parameter.default!r}`"
        rows.append((f"`{name}`", default, meanings[name]))
    yield from table(("option", "default", "meaning"), rows)


_FOR_TESTS = "for test launchers"
"""The start of the help of a flag that is not public, and that the manual leaves out."""

_DIFFER_FROM_OPTIONS = {"host", "insecure", "persistence_dir", "port", "snapshot_every"}
"""The settings of `casty node` whose help adds to the description of the option with the same name."""


def _node_settings(*, repeat_option: bool) -> Iterator[Sequence[str]]:
    """Yield the rows of the settings that only repeat an option of a node, or else of the other settings."""
    options = {
        *inspect.signature(ActorSystem).parameters,
        *inspect.signature(DistributedActorSystem).parameters,
    }
    repeating = options - _DIFFER_FROM_OPTIONS
    actions = {action.dest: action for action in _commands(casty.cli.arguments._parser())["node"][0]._actions}
    for name, setting in SETTINGS.items():
        if (name in repeating) != repeat_option or setting.help.startswith(_FOR_TESTS):
            continue
        is_set = setting.default not in (None, ()) and setting.default is not False
        default = f"`{setting.default}`" if is_set else ""
        names = (_spelling(actions[name]), f"`{setting.variable}`")
        yield names if repeat_option else (*names, default, setting.help)


def options() -> Iterator[str]:
    yield "# Options\n"
    yield "See the [API reference](api.md) for each option's type.\n"
    yield "## `ActorSystem`\n"
    yield from _keywords(ActorSystem, ActorSystem)
    yield "\n## `DistributedActorSystem`\n\nThis class also accepts every `ActorSystem` option.\n"
    yield from _keywords(DistributedActorSystem, DistributedActorSystem)
    yield "\n## `connect` and `connect_blocking`\n\nOnly `connect` accepts `on_dead_letter`.\n"
    yield from _keywords(ClientParts, connect, omit="owner")  # `Client` supplies it.
    yield "\n## `casty node`\n"
    yield "Settings use the same names and units everywhere. For example, the `persistence_dir` argument is"
    yield "`--persistence-dir` on the command line, `CASTY_PERSISTENCE_DIR` in the environment, and"
    yield "`persistence_dir` in a `--config` file. The `tls_*` settings are passed to `TLS`, and the `http*`"
    yield "settings to `serve_http`.\n"
    yield "Flags override environment variables, which override the configuration file. In a variable, write"
    yield "booleans as 0 or 1 and separate list items with commas. The conformance suite's"
    yield "[`CF_` variables](../../../spec/launch.md) override the matching ones below, even when empty.\n"
    yield "An unknown key or `CASTY_` variable is refused with status 64, and `connect` raises `ValueError`."
    yield "Kubernetes' service variables are ignored, and so are keys that start with `_`, `$`, `#` or `//`."
    yield "A client accepts all of a node's settings, so the two can share their variables and their file.\n"
    yield from table(("flag", "variable", "default", "meaning"), _node_settings(repeat_option=False))
    yield "\nThe other flags set [the option of the same name](#distributedactorsystem), with its default.\n"
    yield from table(("flag", "variable"), _node_settings(repeat_option=True))
    yield "\n## `casty_options`\n"
    yield "The module of an [application](../guides/application.md) may define this dict of keyword arguments."
    yield "`casty node` and `casty dev` pass it to `DistributedActorSystem`, and `casty worker` to `connect`."
    yield "It must not contain an option that the command sets itself."


def _subclasses(cls: type[Exception], depth: int = 0) -> Iterator[tuple[type[Exception], int]]:
    yield cls, depth
    for each in cls.__subclasses__():
        if each.__module__ == cls.__module__:
            yield from _subclasses(each, depth + 1)


def errors() -> Iterator[str]:
    """Yield the lines of the errors page, based on the table in the docstring of `casty.errors`."""
    rows = re.findall(r"(\w+Error) +(no|yes|maybe) +(.*)", casty.errors.__doc__ or "")
    documented = {name: (effect, meaning) for name, effect, meaning in rows}
    yield "# Errors\n"
    yield "Casty's errors derive from `CastyError`; arrows in the table mark subclasses. Derive your business"
    yield "errors from `ApplicationError`, which is not a `CastyError`. See the"
    yield "[API reference](api.md#exceptions) for full descriptions and attributes.\n"
    yield "Casty raises one `ApplicationError` itself: `DuplicateError`, if a message would give two actors"
    yield "the same entry in a unique index. The message then has no effect.\n"
    yield "`error.effect` tells you whether the failed call took effect:\n"
    yield "- **no**: the call had no effect and never will. You can safely retry."
    yield "- **maybe**: some or all of the call may have run, or may run later. Retry only idempotent calls."
    yield "- **yes**: the call took effect or was committed to the log. Do not retry.\n"
    yield "The table shows each class's usual `effect`. Instances can differ, so check the error you catch.\n"
    lines: list[Sequence[str]] = []
    depths: dict[type[Exception], int] = {}
    for cls, depth in list(_subclasses(CastyError))[1:]:
        depths.setdefault(cls, depth)  # A class with two bases is listed once, and its meaning names the other.
    for cls, depth in depths.items():
        effect, meaning = documented[cls.__name__]
        also = "".join(f" (also `{of.__name__}`)" for of in cls.__bases__ if not issubclass(of, CastyError))
        lines.append((f"{'↳&nbsp;' * (depth - 1)}`{cls.__name__}`", effect, meaning + also))
    yield from table(("error", "effect", "meaning"), lines)


def _commands(parser: argparse.ArgumentParser) -> dict[str, tuple[argparse.ArgumentParser, str]]:
    """Return the parser and one-line help of each subcommand, by name."""
    return {
        choice.dest: (action.choices[choice.dest], choice.help or "")
        for action in parser._actions
        if isinstance(action, argparse._SubParsersAction)
        for choice in action._choices_actions
    }


def _arguments(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    hidden = (argparse._HelpAction, argparse._SubParsersAction)
    actions = [each for each in parser._actions if not isinstance(each, hidden)]
    actions = [each for each in actions if not (each.help or "").startswith(_FOR_TESTS)]
    return [each for each in actions if each.help != argparse.SUPPRESS and each.option_strings != ["--version"]]


def _spelling(action: argparse.Action) -> str:
    """Format an argument's flags and metavar. argparse's own formatting varies between Python versions."""
    value = str(action.metavar or action.dest.upper().rpartition("_")[2])
    value = {0: "", "?": f"[{value}]", "*": f"[{value} …]", "+": f"{value} …"}.get(
        "" if action.nargs is None else action.nargs, value
    )
    return f"`{f'{", ".join(action.option_strings)} {value}'.strip()}`"


def _help(action: argparse.Action) -> str:
    parts = [re.sub(r"([*<])", r"\\\1", (action.help or "").replace("%%", "%"))]
    if action.choices:
        parts.append(f"one of {', '.join(f'`{choice}`' for choice in action.choices)}")
    default = str(action.default).removesuffix(".0")
    if action.default and f"({default}" not in parts[0] and f"(default: {default})" not in parts[0]:
        parts.append(f"default: `{action.default}`")
    if action.required and action.option_strings:
        parts.append("required")
    return "; ".join(filter(None, parts))


def _rows(parser: argparse.ArgumentParser) -> list[Row]:
    return [(_spelling(each), _help(each)) for each in _arguments(parser)]


def _common_rows(parsers: Sequence[argparse.ArgumentParser]) -> list[Row]:
    """Return the table rows of the arguments that all of `parsers` define in the same way."""
    tables = [_rows(parser) for parser in parsers]
    if not tables:
        return []
    return [row for row in tables[0] if all(row in other for other in tables)]


def _argument_list(subject: str, rows: Sequence[Row], groups: Groups) -> Iterator[str]:
    """Tabulate `rows`, but link to each of the `groups` that they contain instead of repeating it."""
    links: list[str] = []
    for link, group in groups.items():
        if set(group) <= set(rows):
            links.append(link)
            rows = [row for row in rows if row not in group]
    if links:
        yield f"{subject} accepts the {' and the '.join(links)}."
    if len(rows) == 1:  # A table would have more heading than content.
        yield f"\n- {': '.join(filter(None, rows[0]))}"
    elif rows:
        yield ""
        yield from table(("argument", "meaning"), rows)


def _command(
    name: str, parser: argparse.ArgumentParser, summary: str, groups: Groups, inherited: Sequence[Row] = ()
) -> Iterator[str]:
    """Describe a command and its subcommands, omitting the `inherited` arguments that its parent lists."""
    text = (parser.description or summary).rstrip(".")
    yield f"\n{'#' * (2 + name.count(' '))} `{name}`\n\n{text[:1].upper()}{text[1:]}."
    # The epilog of `casty` lists its subcommands, which have their own sections.
    if parser.epilog and name != "casty":
        yield f"\n```text\n{parser.epilog.rstrip()}\n```" if "\n" in parser.epilog else f"\n{parser.epilog}"
    yield from _argument_list("This command", [row for row in _rows(parser) if row not in inherited], groups)
    subcommands = _commands(parser)
    common = _common_rows([subparser for subparser, _ in subcommands.values()])
    yield from _argument_list("Every subcommand", common, groups)
    for command, (subparser, subcommand_summary) in subcommands.items():
        yield from _command(f"{name} {command}", subparser, subcommand_summary, groups, common)


def commands() -> Iterator[str]:
    parser = casty.cli.arguments._parser()
    parsers = {name: subparser for name, (subparser, _) in _commands(parser).items()}
    settings = [each for each in _arguments(parsers["node"]) if each.dest in SETTINGS]
    connection_options = _common_rows([parsers["status"], parsers["erase"]])
    archive_options = _common_rows([parsers["export"], _commands(parsers["backup"])["list"][0]])
    groups = {
        "[node settings](options.md#casty-node)": [(_spelling(each), _help(each)) for each in settings],
        "[connection options](#connection-options)": connection_options,
        "[archive options](#archive-options)": archive_options,
    }
    yield "# Commands\n"
    yield "This page collects the `--help` text of `casty`."
    yield "[`conformance`](../../../conformance/README.md) and"
    yield "[`casty-wire-dump`](../../../tools/wire_dump/README.md) have their own pages.\n"
    yield "## Connection options\n"
    yield from table(("argument", "meaning"), connection_options)
    yield "\n## Archive options\n"
    yield from table(("argument", "meaning"), archive_options)
    yield from _command(parser.prog, parser, "", groups)


PAGES = (metrics, options, errors, commands)


@program
def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--check", action="store_true", help="fail if a page is out of date; write nothing")
    only_checks = parser.parse_args(arguments).check
    stale = 0
    for page in PAGES:
        path = FOLDER / f"{page.__name__}.md"
        text = "\n".join([NOTE, "", *page(), ""])
        if not only_checks:
            path.write_text(text, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != text:
            complain(f"{path.name} is stale: run tools/dev run python tools/references.py")
            stale += 1
    return min(stale, 1)


if __name__ == "__main__":
    raise SystemExit(main())
