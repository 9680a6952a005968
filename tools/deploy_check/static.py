"""Deployment checks that need no running node."""

from __future__ import annotations

import secrets
import sys
import time
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from deploy_check.files import DEPLOY, text_of
from deploy_check.programs import free_address, run, server
from stress.nodes import CheckError

EXPOSURE_MAX: Final = 13
"""The highest acceptable exposure score from `systemd-analyze security`, on a scale from 0 to 100."""

START_SECONDS: Final = 120.0
"""How long to wait for the Kubernetes API server to become ready."""


def check_rules(folder: Path) -> None:
    """Check that promtool accepts the alert rules, and that they pass their unit tests."""
    run("promtool", "check", "rules", "--lint-fatal", DEPLOY / "alerts.yml")
    run("promtool", "test", "rules", DEPLOY / "alerts.test.yml")


def check_unit(folder: Path) -> None:
    """Check that systemd accepts each unit without a warning, and rates its sandbox as strict enough."""
    for source in sorted(DEPLOY.glob("*.service")):
        unit = folder / source.name
        unit.write_text(text_of(unit.name).replace("/opt/casty", sys.prefix), encoding="utf-8")
        warnings = [line for line in run("systemd-analyze", "verify", unit).splitlines() if unit.name in line]
        if warnings:
            raise CheckError("\n".join(warnings))  # an unknown key is only a warning
        run("systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", unit)


def check_kubernetes(folder: Path) -> None:
    """Check that a real API server accepts the manifests without warnings under the "restricted" pod policy."""
    store = f"http://{free_address()}"
    peers = free_address()
    api = free_address()
    token = secrets.token_hex()
    key = ec.generate_private_key(ec.SECP256R1())
    (folder / "key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    )
    (folder / "tokens").write_text(f"{token},admin,1,system:masters\n", encoding="utf-8")
    (folder / "config").touch()
    etcd = f"--listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls=http://{peers}"
    options = (
        f"--etcd-servers={store} --bind-address=127.0.0.1 --secure-port={api.partition(':')[2]} --cert-dir=. "
        "--advertise-address=192.0.2.1 --service-cluster-ip-range=10.0.0.0/24 --token-auth-file=tokens "
        "--service-account-key-file=key --service-account-signing-key-file=key --service-account-issuer=check"
    )
    kubectl = [
        *("kubectl", f"--kubeconfig={folder / 'config'}", f"--cache-dir={folder / 'cache'}"),
        *(f"--server=https://{api}", f"--token={token}", "--insecure-skip-tls-verify", "--warnings-as-errors"),
    ]
    with server(folder, "etcd", *etcd.split()), server(folder, "kube-apiserver", *options.split()):
        deadline = time.monotonic() + START_SECONDS
        while (answer := run(*kubectl, "get", "--raw=/readyz", may_fail=True)) != "ok":
            if time.monotonic() > deadline:
                raise CheckError(f"the API server is not ready: {answer}")
            time.sleep(0.5)
        run(*kubectl, "create", "namespace", "shop")
        run(*kubectl, "label", "namespace", "shop", "pod-security.kubernetes.io/warn=restricted")
        apply = ["apply", "--namespace=shop", "--dry-run=server", "--validate=strict"]
        for manifest in ("statefulset.yaml", "statefulset-single.yaml", "networkpolicy.yaml"):
            run(*kubectl, *apply, "--filename", DEPLOY / manifest)
