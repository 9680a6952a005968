"""The systems that the benchmark compares, and the virtual environments that they are installed in.

Each peer gets its own environment, because one of them is also named `casty`.
"""

import compileall
import os
import platform
import re
import subprocess
import sys
import sysconfig
from contextlib import suppress
from importlib.metadata import distributions
from pathlib import Path
from typing import Final, NamedTuple

from bench.worker import find_program
from casty import __version__

ROOT: Final = Path(__file__).resolve().parent.parent.parent
ENVIRONMENTS: Final = ROOT / ".bench"


class UnavailableError(Exception):
    """A system cannot be measured, because it is not installed or its worker process failed."""


class System(NamedTuple):
    """A system to benchmark, and what is needed to install and run it."""

    name: str
    module: str
    """The system's adapter module in `bench/peers/`, which has a function for each name in `setups`."""
    setups: tuple[str, ...]
    package: str = ""
    """The space-separated pip requirements, or an empty string to use the current environment."""
    program: str = ""
    """An executable that must already be installed, if any."""
    unsupported: tuple[str, ...] = ()
    """The workloads to skip because the system does not support them."""
    note: str = ""
    """A footnote that explains how the system differs from Casty."""
    client_note: str = ""
    """A footnote that explains how the system implements the workloads of the `client` group."""
    checkout: str = ""
    """The directory to import `casty` from, or an empty string for this checkout."""


CASTY: Final = System("Casty", "casty", ("client", "observers", "local", "remote", "echo", "log"))
SHOP: Final = System(CASTY.name, "casty_shop", ("transfers", "checkouts"))
TOPICS: Final = System(CASTY.name, "casty_topics", ("topics",))
BASELINE: Final = CASTY._replace(name="baseline")
ETCD: Final = System(
    "etcd",
    "etcd",
    ("client", "log"),
    "grpcio uvloop",
    "etcd",
    unsupported=("add_by_clients",),
    note="in Go; syncs each commit, as Casty does; its client talks gRPC with the leader unless stated",
    client_note="a put stands for an increment; a query is a linearizable range",
)
POSTGRES: Final = System(
    "PostgreSQL",
    "postgres",
    ("transfers", "client"),
    "asyncpg psutil uvloop",
    "postgres",
    note="a commit waits for a majority; its client is asyncpg",
    client_note="a transfer is BEGIN, three prepared statements and COMMIT; a query asks no standby",
)
FUNCTION: Final = POSTGRES._replace(
    name="PL/pgSQL",
    module="postgres_function",
    setups=("transfers",),
    unsupported=("audit",),  # the same query as without the function
    note="that PostgreSQL, with a stored function",
    client_note="that PostgreSQL, with the statements of a transfer in a stored function",
)
DBOS: Final = System(
    "DBOS",
    "dbos",
    ("checkouts",),
    "dbos asyncpg psutil",
    "postgres",
    note="a library; it stores its workflows in that PostgreSQL",
    client_note="a checkout is a workflow of two transactions and one step, on that PostgreSQL",
)
REDIS: Final = System(
    "Redis",
    "redis_py",
    ("topics",),
    "redis[hiredis]",
    "redis-server",
    note="asyncio redis-py with hiredis and JSON; it awaits each `publish`, and subscribers share a connection",
)
PEERS: Final = (
    System("Pykka", "pykka", ("local",), "pykka", note="runs each actor in a thread"),
    System(
        "Rust casty",
        "casty_0_30",
        ("local", "remote"),
        "casty==0.30.*",
        note="the unrelated package named casty on PyPI, which has a Rust core",
    ),
    System(
        "gRPC",
        "grpc_aio",
        ("echo",),
        "grpcio grpcio-tools pydantic",
        note="grpc.aio; the document and pydantic models travel as JSON text, and dataclasses as protobuf",
    ),
    System(
        "pickle",
        "pickle_streams",
        ("echo",),
        note="over asyncio streams, without checks; a limit rather than an alternative",
    ),
    ETCD,
    POSTGRES,
    FUNCTION,
    DBOS,
    System(
        "PySyncObj",
        "pysyncobj",
        ("log",),
        "pysyncobj",
        unsupported=("execute", "forward"),
        note="keeps its log in memory and does not sync",
    ),
    REDIS,
    REDIS._replace(
        name="Redis pipeline", module="redis_pipeline", note="the same, if the publisher collects each batch"
    ),
    System("Casty, metrics", "metrics", ("local",), unsupported=("spawn",), note="has a collector"),
)


def python_of(system: System) -> str:
    """Return the path of the Python interpreter for a system, creating its virtual environment if necessary.

    Raises:
        UnavailableError: A required program is missing, or the installation failed.
    """
    if system.program and find_program(system.program) is None:
        raise UnavailableError(f"the program {system.program} is not installed")
    if not system.package:
        return sys.executable
    folder = _folder(system)
    done = folder / "installed"
    if not done.exists() or done.read_text(encoding="utf-8") != system.package:
        print(f"installing {system.package} into {folder.relative_to(ROOT)}", flush=True)
        _run(sys.executable, "-m", "venv", "--clear", str(folder))
        pip = (str(folder / "bin/python"), "-m", "pip", "--disable-pip-version-check")
        _run(*pip, "install", *system.package.split())
        done.write_text(system.package, encoding="utf-8")
    return str(folder / "bin/python")


def variables_of(system: System) -> dict[str, str]:
    """Return environment variables that let a system's processes import `bench` and the right `casty`.

    They also keep the working directory off the import path.
    """
    path = [str(ROOT / "tools")]
    if not system.package:  # this checkout and the baseline are imported in the same way
        path.append(system.checkout or str(ROOT))
    return {"PYTHONPATH": os.pathsep.join(path), "PYTHONSAFEPATH": "1"}


def write_bytecode(checkout: Path) -> bool:
    """Compile a checkout's library and the benchmark, and return whether all their bytecode is up to date.

    A process that compiles its modules starts with a different heap from one that loads their bytecode. In a
    comparison, that would set apart a fresh checkout, or the side that starts first.
    """
    files = [*_library_files(checkout), *(ROOT / "tools" / "bench").rglob("*.py")]
    return all(compileall.compile_file(file, quiet=2) for file in files)


def is_identical(checkout: Path) -> bool:
    """Return whether another checkout's library has the same source code as this one's."""
    ours, theirs = (
        {file.relative_to(root): file.read_bytes() for file in _library_files(root)}
        for root in (ROOT, checkout)
    )
    return ours == theirs


def unsupported_workloads(checkout: Path) -> tuple[str, ...]:
    """Return the workloads that another checkout's library is too old to run."""
    calls = checkout / "casty" / "raft_host" / "calls"
    modules = {"execute": "command_client.py", "forward": "forwarding.py"}
    return tuple(workload for workload, module in modules.items() if not (calls / module).is_file())


def _library_files(checkout: Path) -> list[Path]:
    package = checkout / "casty"
    return [file for file in package.rglob("*.py") if not file.is_relative_to(package / "docs")]


def describe_processor() -> str:
    """Return the number of cores, and the processor's model if Linux reports it."""
    cores = f"{os.cpu_count()} cores"
    with suppress(OSError):
        model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
        if model is not None:
            return f"{cores} ({model[1]})"
    return cores


def describe_python() -> str:
    """Return this Python's version, and whether it was built with profile-guided and link-time optimization.

    The answer comes from the build's `configure` arguments. Windows has none, and Debian records those of its
    shared library rather than of its executable, so their absence does not prove an unoptimized build.
    """
    arguments = sysconfig.get_config_var("CONFIG_ARGS") or ""
    options = {"PGO": "--enable-optimizations", "LTO": "--with-lto"}
    enabled = [name for name, option in options.items() if re.search(f"{option}(?!=no)", arguments)]
    build = f"optimized with {' and '.join(enabled)}" if enabled else "reports neither PGO nor LTO"
    return f"Python {platform.python_version()} ({build})"


def version_of(system: System) -> str:
    """Return the version reported by a system's program or package, or an empty string if it has none."""
    if system.program and system != DBOS:
        command = [find_program(system.program) or system.program, "--version"]
        result = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
        return next(iter(re.findall(r"\d+\.[\d.]+", result.stdout)), "")
    if not system.package:
        return __version__ if system == CASTY else ""
    name = re.split("[= ]", system.package)[0]
    site = next((_folder(system) / "lib").glob("python3*/site-packages"))
    return next(found.version for found in distributions(name=name, path=[str(site)]))


def _folder(system: System) -> Path:
    return ENVIRONMENTS / f"{system.module}-{sys.version_info.major}.{sys.version_info.minor}"


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, encoding="utf-8", errors="replace", check=False)
    if result.returncode:
        reason = (result.stderr or result.stdout).strip().rpartition("\n")[2]
        raise UnavailableError(f"{' '.join(command[1:4])} failed: {reason}")
