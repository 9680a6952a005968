"""Parses the deployment files without any external program."""

import json
import shlex
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

DEPLOY: Final = Path(__file__).resolve().parents[2] / "casty" / "docs" / "deploy"
CHART: Final = DEPLOY / "chart"


class Launch(NamedTuple):
    """The arguments and environment variables with which a deployment file starts `casty`.

    If the file replaces the image's entry point, the arguments begin with that program.
    """

    arguments: list[str]
    environment: dict[str, str]


def text_of(name: str) -> str:
    return (DEPLOY / name).read_text(encoding="utf-8")


def rules() -> list[dict[str, Any]]:
    """Return the Prometheus alert rules in `alerts.yml`."""
    return [rule for group in yaml.safe_load(text_of("alerts.yml"))["groups"] for rule in group["rules"]]


def unit(name: str = "casty.service") -> Launch:
    """Return the command that a systemd unit starts on the machine n1.example.org."""
    text = text_of(name).replace("%l", "n1").replace("%H", "n1.example.org").replace("%S", "/var/lib")
    return Launch(shlex.split(_after("ExecStart=", text))[1:], _variables(_after("Environment=", text)))


def image() -> Launch:
    """Return the default command of the container image."""
    text = text_of("Containerfile")
    return Launch(json.loads(_after("CMD ", text)), _variables(_after("ENV ", text)))


def _after(start: str, text: str) -> str:
    """Join the remainders of all lines in `text` that begin with `start`."""
    return " ".join(line.removeprefix(start) for line in text.splitlines() if line.startswith(start))


def _variables(text: str) -> dict[str, str]:
    return dict(word.split("=", 1) for word in shlex.split(text))
