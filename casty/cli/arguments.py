"""The command line of `casty`: its commands and their options."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from typing import NoReturn

from casty import __version__
from casty.cli.exit_status import EXIT_USAGE
from casty.cli.node.settings import LOG_LEVELS, SETTINGS, TLS_FILES, Setting


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parses a command line. If it is invalid, prints why and exits with status 64 (spec/launch.md)."""
    return _parser().parse_args(arguments)


class _Parser(argparse.ArgumentParser):
    """An argument parser with the exit status that launchers expect."""

    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"{self.prog}: {message}\n")


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(prog="casty", description="Actors and a replicated log across machines")
    parser.add_argument("--version", action="version", version=f"casty {__version__}")
    commands = parser.add_subparsers(dest="command", required=True)
    _add_node(commands.add_parser("node", help="run one node of your application, or of a key-value store"))
    _add_worker(commands.add_parser("worker", help="run jobs of your application in a process of their own"))
    _add_dev(commands.add_parser("dev", help="run three local nodes of your application, and kill them"))
    _add_demo(commands.add_parser("demo", help="watch a cluster lose leaders and machines, but no data"))
    _add_operations(commands.add_parser)
    _add_actors(commands.add_parser("actors", help="look at replicated actors and leases, and repair them"))
    _add_disaster_recovery(commands.add_parser)
    _add_certificates(commands.add_parser("certificates", help="make or renew certificates with roles"))
    return parser


def _add_dev(dev: argparse.ArgumentParser) -> None:
    dev.epilog = (
        "While it runs, type: kill [NODE] or stop [NODE] (default: the leader), start [NODE] (default: all "
        "that are down), restart [NODE] (default: one after the other, with your new code), status, quit."
    )
    dev.add_argument(
        "app", metavar="APP", help="module:function; the function gets the system before its start"
    )
    dev.add_argument(
        "--nodes",
        type=int,
        choices=(1, 3),
        default=3,
        help="how many nodes (3); 1 runs in this process for debuggers, and reads no typed commands",
    )
    dev.add_argument("--port", type=int, default=8001, help="the first of three ports (8001; 0: free ones)")
    dev.add_argument("--http", type=int, default=9401, help="the same for the nodes' pages (9401)")
    dev.add_argument(
        "--persistence-dir", metavar="DIR", help="keep the data here (default: delete it at the end)"
    )
    dev.add_argument(
        "--run",
        action="append",
        default=[],
        metavar="CMD",
        help="also run this command, with the addresses in CASTY_SEEDS; a failure or the last one ends all",
    )
    dev.add_argument(
        "--log-level", default="warning", choices=LOG_LEVELS, help="for Casty's own lines (warning)"
    )


def _add_node(node: argparse.ArgumentParser) -> None:
    node.epilog = (
        "Each setting may also be a variable: --persistence-dir is CASTY_PERSISTENCE_DIR, and APP is CASTY_APP."
    )
    for setting in SETTINGS.values():
        _add_setting(node, setting)
    node.add_argument(
        "--describe", action="store_true", help="print the capabilities of this node as JSON, and exit"
    )


def _add_worker(worker: argparse.ArgumentParser) -> None:
    worker.epilog = (
        "It waits until the cluster is up. At SIGTERM or SIGINT it lets its attempts end. The settings may "
        "also be variables, as for a node."
    )
    worker.add_argument(
        "app",
        nargs="?",
        metavar="APP",
        help="module:function; the function declares workers on a client",
    )
    _add_connection(worker)
    for name in ("event_loop", "log_level", "exit_on_eof"):
        _add_setting(worker, SETTINGS[name])


def _add_setting(parser: argparse.ArgumentParser, setting: Setting) -> None:
    """A flag that is not given is None, so that the environment and the file can set it."""
    match setting.default:
        case None if setting.name == "app":
            parser.add_argument(setting.name, nargs="?", metavar=setting.metavar, help=setting.help)
        case None:
            parser.add_argument(setting.flag, metavar=setting.metavar, help=setting.help)
        case False:
            parser.add_argument(setting.flag, action="store_true", default=None, help=setting.help)
        case ():
            parser.add_argument(setting.flag, action=_Join, metavar=setting.metavar, help=setting.help)
        case default:
            parser.add_argument(setting.flag, metavar=setting.metavar, help=f"{setting.help} ({default})")


class _Join(argparse.Action):
    """Joins the values of a repeated flag with commas, so that the last one does not hide the others."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        before = getattr(namespace, self.dest)
        setattr(namespace, self.dest, f"{before},{values}" if before else values)


def _add_operations(command: Callable[..., argparse.ArgumentParser]) -> None:
    """The commands for a running cluster."""
    status = command("status", help="show the nodes of a cluster, and what is wrong with it")
    status.add_argument(
        "address", nargs="*", metavar="HOST:PORT", help="a node of the cluster, instead of --seeds"
    )
    status.add_argument("--json", action="store_true", help="print the answers of all nodes as JSON")
    how_long = status.add_mutually_exclusive_group()
    how_long.add_argument("--watch", action="store_true", help="repeat it until it is interrupted")
    how_long.add_argument(
        "--restarted", metavar="NODE", help="wait until a deploy may go on after this member (0), or not (1)"
    )
    members = command("members", help="add, remove or replace the members of a cluster")
    changes = members.add_subparsers(dest="change", required=True)
    add = changes.add_parser("add", help="give running nodes the log, and then a vote")
    add.add_argument("--learner", action="store_true", help="only a copy of the log, without a vote")
    replace = changes.add_parser("replace", help="put a running node in the place of a member")
    replace.add_argument("old", help="the member")
    replace.add_argument("new", nargs="?", help="the new node (default: the old one, with an empty directory)")
    remove = changes.add_parser("remove", help="take members out of the cluster")
    promote = changes.add_parser("promote", help="give learners a vote")
    demote = changes.add_parser("demote", help="make learners of voters")
    for parser in (add, remove, promote, demote):
        parser.add_argument("node", nargs="+", help="a node id")
    for parser in (remove, demote):
        parser.add_argument("--yes", action="store_true", help="do not ask if fewer voters may fail afterwards")
    transfer = command("transfer", help="let another node lead")
    transfer.add_argument("to", nargs="?", help="its node id (default: the one with the newest log)")
    backup = command("backup", help="save the state of a running cluster in a file")
    backup.add_argument("file")
    backup.add_argument("--verify", action="store_true", help="only check the file, and show what it holds")
    erase = command("erase", help="remove deleted data from the disks of all members")
    erase.add_argument("--timeout", type=float, default=300.0, help="seconds to wait for all members (300)")
    for parser in (add, replace, remove, promote, demote, transfer):
        parser.add_argument("--timeout", type=float, default=30.0, help="seconds to wait (30)")
    for parser in (status, add, replace, remove, promote, demote, transfer, backup, erase):
        _add_connection(parser)


def _add_actors(actors: argparse.ArgumentParser) -> None:
    actions = actors.add_subparsers(dest="action", required=True)
    listing = actions.add_parser("list", help="print the names of the actors of one class")
    listing.add_argument("name", metavar="NAME", help="the name that `replicate` got")
    listing.add_argument("--prefix", default="", help="only the keys that begin with this")
    show = actions.add_parser("show", help="print an actor's state, rows, timers, jobs and dead letters")
    show.add_argument("actor", metavar="NAME/KEY")
    top = actions.add_parser("top", help="print the busiest and the largest actors")
    outbox = actions.add_parser("outbox", help="print the messages that wait and why, and the dead letters")
    change = outbox.add_mutually_exclusive_group()
    change.add_argument("--retry", metavar="ID", help="send this dead letter again")
    change.add_argument("--drop", metavar="ID", help="delete this dead letter, waiting message or timer")
    change.add_argument("--retry-all", action="store_true", help="send all dead letters again")
    change.add_argument("--drop-all", action="store_true", help="delete all dead letters")
    outbox.add_argument("--name", help="with these two: only those for the actors of this name")
    outbox.add_argument("--prefix", help="with --name: only those for the keys that begin with this")
    jobs = actions.add_parser("jobs", help="count the jobs of each class, or print the oldest of one class")
    choice = jobs.add_mutually_exclusive_group()
    choice.add_argument("name", nargs="?", metavar="CLASS", help="as the table names it, such as shop:Charge")
    choice.add_argument("--cancel", metavar="ID", help="prevent further attempts; the actor gets Failed")
    choice.add_argument("--retry", metavar="ID", help="send this dead letter again as a job")
    choice.add_argument("--drop", metavar="ID", help="delete this dead letter")
    choice.add_argument("--retry-all", metavar="CLASS", help="send all dead letters of this class again")
    choice.add_argument("--drop-all", metavar="CLASS", help="delete all dead letters of this class")
    delete = actions.add_parser("delete", help="delete actors with their rows and timers, as ctx.stop() does")
    delete.add_argument("actor", metavar="NAME/KEY", help="one actor; with --prefix, only a NAME")
    delete.add_argument("--prefix", help="all actors of NAME whose keys begin with this; '' is all of them")
    setting = actions.add_parser("set", help="replace one attribute of an actor, and print its old value")
    setting.add_argument("actor", metavar="NAME/KEY")
    setting.add_argument("attribute", metavar="ATTRIBUTE")
    setting.add_argument("value", metavar="VALUE", help="as in Python: 7, None, [1, 2], 'a', Decimal('1.5')")
    setting.add_argument("--force", action="store_true", help="also if the old value has another type")
    migrate = actions.add_parser("migrate", help="store all actors of a name again, as the present code does")
    migrate.add_argument("name", metavar="NAME", help="the name that `replicate` got")
    pause = actions.add_parser("pause", help="hold timers, sent messages and jobs; clients are still served")
    resume = actions.add_parser("resume", help="end a pause")
    for parser in (pause, resume):
        parser.add_argument("name", nargs="?", default="", metavar="NAME", help="that of `replicate` (all)")
    leases = actions.add_parser("leases", help="print the leases that are held, or break one")
    broken = leases.add_mutually_exclusive_group()
    broken.add_argument("--break", dest="lease", metavar="NAME", help="free it now; its holder may still act")
    broken.add_argument("--break-singleton", metavar="NAME", help="the same for the lease of this singleton")
    for parser in (outbox, jobs, delete, leases):
        parser.add_argument("--yes", action="store_true", help="do not ask before a deletion or a break")
    for parser in (listing, show, top, outbox, jobs, delete, setting, migrate, pause, resume, leases):
        parser.add_argument("--json", action="store_true", help="print JSON")
        parser.add_argument("--timeout", type=float, default=10.0, help="seconds to wait for a leader (10)")
        _add_connection(parser)


def _add_connection(parser: argparse.ArgumentParser) -> None:
    """The options that lead to a cluster. The environment and the file of a node have them, too."""
    for name in ("seeds", "cluster", *TLS_FILES, "config"):
        _add_setting(parser, SETTINGS[name])
    parser.add_argument("--node-id", help="name for the connection (default: the certificate's, and a number)")


def _add_disaster_recovery(command: Callable[..., argparse.ArgumentParser]) -> None:
    """The commands that make a new cluster from the files of an old one."""
    restore = command("restore", help="begin a new cluster with a backup")
    restore.add_argument("file", help="a file that `casty backup` has written")
    restore.add_argument("directory", help="the data directory of the new cluster's first node")
    restore.add_argument("--node-id", required=True, help="the id of that node")
    recover = command(
        "recover",
        help="begin a new cluster with the directory of one node, after a majority is lost for good",
        description="The last resort: makes a new cluster of one stopped node. Commands that only the other "
        "nodes had are lost. Choose the node with the highest COMMIT in `casty status`. Never start the others "
        "with their old directories again. The old directory is kept.",
    )
    recover.add_argument("directory", help="the data directory of a node that has ended")
    recover.add_argument("--new-cluster", action="store_true", required=True, help="give up the old cluster")
    recover.add_argument("--yes", action="store_true", help="do not ask")


def _add_certificates(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("directory", help="for all files; the first call makes it, with an authority")
    for option, value, text in (
        ("--member", "NAME", "node ids of members"),
        ("--administrator", "NAME", "they may change the members, back up and spawn"),
        ("--worker", "NAME", "they may take jobs, and do what clients may"),
        ("--client", "NAME", "they may call actors and hold leases"),
        ("--host", "HOST", "more names or addresses for each certificate; {name} stands for its name"),
    ):
        parser.add_argument(option, nargs="+", action="extend", default=[], metavar=value, help=text)
    parser.add_argument("--days", type=int, default=365, help="how long the certificates are valid (365)")
    step = parser.add_mutually_exclusive_group()
    step.add_argument("--new-authority", action="store_true", help="add one to ca.pem; it signs from now on")
    step.add_argument("--drop-old-authorities", action="store_true", help="keep only the newest one in ca.pem")


def _add_demo(demo: argparse.ArgumentParser) -> None:
    demo.add_argument("--plain", action="store_true", help="print lines instead of a live view")
    demo.add_argument("--keep", metavar="DIR", help="keep the nodes' data and logs in DIR")
