"""Runs the commands of `operations/deploy.md` in real pods, while a customer places orders.

After each step, the shop must ship a new order, and must still have every order that it has acknowledged.
New versions of the shop are mounted from ConfigMaps, so that the check needs one image and no registry.
"""

import json
import re
import shlex
import signal
import time
import urllib.request
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from deploy_check.files import CHART, DEPLOY
from deploy_check.namespace import TIMEOUT_SECONDS, Namespace
from stress.nodes import CheckError

DOCS: Final = DEPLOY.parent
STATUS: Final = "kubectl exec shop-0 -- casty status"
IN_CUSTOMER_POD: Final = "kubectl exec deployment/shop-providers --"
"""The customer runs in the pod of the fake providers, which no step restarts."""
CUSTOMER: Final = f'{IN_CUSTOMER_POD} python -c "$(cat customer.py)"'
CLOCK_MARGIN_SECONDS: Final = 2
"""How far the cluster's time may be from the customer's."""


class Order(NamedTuple):
    """The outcome of one request, with Unix times. `key` is None unless the shop acknowledged the order."""

    key: str | None
    status: str
    started: float
    finished: float


def check_kubernetes(folder: Path, *, kubeconfig: Path, image: str, archive_env: Path) -> None:
    """Install and operate the shop in a new namespace. Raise CheckError at the first step that fails."""
    namespace = Namespace(folder, kubeconfig)
    shop = Shop(namespace, image, archive_env)
    with namespace.create():
        shop.install()
        with namespace.start(f"{CUSTOMER} order >orders.jsonl 2>customer.log"):
            for step in (
                shop.open_dashboard,
                shop.replace_volume,
                shop.grow,
                shop.deploy,
                shop.roll_back_refused_deploy,
                shop.replace_volume,
                shop.restore,
                shop.shrink,
            ):
                step()
                print(f"kubernetes: {step.__name__}: {shop.verify()}", flush=True)
        shop.check_former_member_does_not_restore()
        shop.check_no_second_cluster_forms()


def blocks_under(heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks under a heading of `deploy.md`, with the chart's path made absolute."""
    page = (DOCS / "operations" / "deploy.md").read_text(encoding="utf-8")
    section = page.split(f"\n### {heading}\n")[1].partition("\n##")[0]
    section = section.replace("casty/docs/deploy/chart", shlex.quote(str(CHART)))
    return re.findall(rf"(?s)```{language}\n(.*?)```", section)


def substitute(pattern: str, replacement: str, text: str) -> str:
    """Replace all matches of a regular expression. Raise CheckError if there is none."""
    result, count = re.subn(pattern, lambda _: replacement, text)
    if count == 0:
        raise CheckError(f"expected to find {pattern!r} in:\n{text}")
    return result


class Shop:
    """The Helm release `shop`, with a method for each step of the check."""

    def __init__(self, namespace: Namespace, image: str, archive_env: Path) -> None:
        self._namespace = namespace
        self._folder = namespace.folder
        self._source = (DOCS / "examples" / "shop.py").read_text(encoding="utf-8")
        self._discarded: set[str] = set()
        """The keys of the orders that the restore was allowed to lose."""

        repository, _, tag = image.rpartition(":")
        self._values = yaml.safe_load(blocks_under("Install", "yaml")[0])
        self._values["image"] = {"repository": repository, "tag": tag}
        # Let all pods fit on one small machine.
        self._values["topologyKey"] = ""
        self._values["resources"] = {"requests": {"cpu": "50m", "memory": "128Mi"}}

        variables = archive_env.read_text(encoding="utf-8")
        setting = re.search(r"(?m)^CASTY_ARCHIVE=(\S+)", variables)
        if setting is None:
            raise CheckError(f"{archive_env} names no archive; add a line such as CASTY_ARCHIVE=s3://scratch")
        self._archive = f"{setting[1].rstrip('/')}/{namespace.name}"
        self._write("archive.env", variables.replace(setting[0], f"CASTY_ARCHIVE={self._archive}"))
        self._write("customer.py", Path(__file__).with_name("customer.py").read_text(encoding="utf-8"))
        self._write("orders.jsonl", "")

    def install(self) -> None:
        self._follow("Install")

    def open_dashboard(self) -> None:
        with self._namespace.start("kubectl port-forward --address 127.0.0.1 shop-0 :9400") as tunnel:
            assert tunnel.stdout is not None
            line = tunnel.stdout.readline()
            address = re.match(r"Forwarding from (\S+)", line)
            if address is None:
                raise CheckError(f"kubectl port-forward failed: {line}")
            without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with without_proxy.open(f"http://{address[1]}", timeout=TIMEOUT_SECONDS) as response:
                if (content_type := response.headers.get_content_type()) != "text/html":
                    raise CheckError(f"expected the dashboard, got {content_type}")

    def replace_volume(self) -> None:
        self._follow("Replace a volume")

    def grow(self) -> None:
        self._values["replicas"] = 3
        self._follow("Deploy or grow")

    def deploy(self) -> None:
        """Deploy a version that adds an attribute to the orders."""
        self._source = substitute(r"self\.credit = 0", "self.credit = 0; self.gift_note = ''", self._source)
        self._mount_version("compatible", self._source)
        self._follow("Deploy or grow")
        key = self._wait_for_shipment().key
        self._namespace.wait_for("gift_note", f"kubectl exec shop-0 -- casty actors show order/{key}")

    def roll_back_refused_deploy(self) -> None:
        """Deploy a version that renames an attribute without a migration, and roll it back."""
        list_other_pods = "kubectl get pods shop-0 shop-1 --output=jsonpath={.items[*].metadata.uid}"
        other_pods = self._namespace.run(list_other_pods)
        good_values = yaml.safe_dump(self._values)
        self._mount_version("incompatible", substitute(r"self\.tracking", "self.parcel", self._source))
        self._save_values()
        with self._namespace.start(f"exec {blocks_under('Deploy or grow')[0]}") as helm:
            self._namespace.wait_for("shop-2 cannot read the store", STATUS)
            self._wait_for_shipment()
            self._namespace.run("kubectl wait pod/shop-2 --for=condition=Ready=false --timeout=0")
            helm.send_signal(signal.SIGTERM)
            helm.communicate(timeout=TIMEOUT_SECONDS)
        self._values = yaml.safe_load(good_values)
        self._follow("Roll back")
        if self._namespace.run(list_other_pods) != other_pods:
            raise CheckError("the refused deploy restarted more than one member")

    def restore(self) -> None:
        """Restore to a point in time, and check that a later order is gone."""
        point = int(self._now())
        time.sleep(CLOCK_MARGIN_SECONDS)
        later_order = self._wait_for_shipment()

        restore, restart = blocks_under("Restore")
        until = datetime.fromtimestamp(point, UTC).isoformat()
        restore = substitute(r"--until \S+", f"--until {until}", restore)
        restore = substitute("s3://backups/shop", shlex.quote(self._archive), restore)
        self._namespace.run(restore)
        self._discarded = {
            order.key for order in self._orders() if order.key and order.finished > point - CLOCK_MARGIN_SECONDS
        }
        self._namespace.run(restart)
        self._wait_for_shipment()
        if later_order.key in self._stored_keys():
            raise CheckError(f"{later_order} survived a restore to {until}")

    def shrink(self) -> None:
        """Check that lowering `replicas` is refused without a confirmation, and then shrink properly."""
        self._values["replicas"] = 1
        self._save_values()
        output = self._namespace.run(f"! {blocks_under('Deploy or grow')[0]}")
        if "removedMembers={shop-1,shop-2}" not in output:
            raise CheckError(f"expected the chart to ask for a confirmation, got:\n{output}")
        self._follow("Shrink")

    def check_former_member_does_not_restore(self) -> None:
        """Check that the last member of a once larger cluster leaves the archive alone if it loses its data."""
        self.replace_volume()
        self._namespace.wait_for("--if-missing is only for a single node", "kubectl logs shop-0")

    def check_no_second_cluster_forms(self) -> None:
        """Check that a second release, which has no archive, does not start afresh on an empty volume."""
        self._write(
            "tenant.yaml", yaml.safe_dump(self._values | {"clients": {}, "archive": {"enabled": False}})
        )
        self._namespace.run(f"""
            casty certificates issue tenant-tls --member node
            kubectl create secret generic tenant-tls --from-file=tenant-tls
            helm install tenant {shlex.quote(str(CHART))} --values tenant.yaml --wait
            kubectl delete pvc/data-tenant-0 pod/tenant-0
        """)
        self._namespace.wait_for("it is join-only", "kubectl exec tenant-0 -- casty status")

    def verify(self) -> str:
        """Check that all members vote, that orders ship, and that none is lost. Return the totals so far."""
        replicas = self._values["replicas"]
        self._namespace.wait_for("condition met", "kubectl wait pod/shop-0 --for=condition=Ready")
        self._namespace.wait_for(f"has {replicas} of {replicas} voter", STATUS)
        self._wait_for_shipment()
        orders = self._orders()
        acknowledged = {order.key for order in orders if order.key}
        missing = acknowledged - self._stored_keys()
        if lost := missing - self._discarded:
            raise CheckError(f"acknowledged orders were lost: {', '.join(sorted(lost))}")
        failures = len(orders) - len(acknowledged)
        return (
            f"{len(acknowledged)} orders acknowledged, {failures} failed, {len(missing)} undone by the restore"
        )

    def _follow(self, heading: str) -> None:
        self._save_values()
        (commands,) = blocks_under(heading)
        self._namespace.run(commands)

    def _mount_version(self, name: str, source: str) -> None:
        """Change the values so that the members, the worker and the web server import `source` as `shop`."""
        self._write(f"{name}.py", source)
        self._namespace.run(f"kubectl create configmap {name} --from-file=shop.py={name}.py")
        clients = self._values["clients"]
        for values in (self._values, clients["worker"], clients["web"]):
            values["extraVolumes"] = [{"name": "version", "configMap": {"name": name}}]
            values["extraVolumeMounts"] = [{"name": "version", "mountPath": "/version"}]
            values.setdefault("env", {})["PYTHONPATH"] = "/version"

    def _wait_for_shipment(self) -> Order:
        """Wait until an order that is placed from now on has shipped, and return it."""
        now = self._now()
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            for order in self._orders():
                if order.started > now and order.status == "shipped":
                    return order
            time.sleep(0.5)
        raise CheckError(f"no order shipped in {TIMEOUT_SECONDS} seconds; see orders.jsonl and customer.log")

    def _now(self) -> float:
        """Return the Unix time on the customer's clock."""
        return float(self._namespace.run(f"{IN_CUSTOMER_POD} date +%s.%N"))

    def _orders(self) -> list[Order]:
        *lines, _incomplete = (self._folder / "orders.jsonl").read_text(encoding="utf-8").split("\n")
        return [Order(**json.loads(line)) for line in lines]

    def _stored_keys(self) -> set[str]:
        return set(self._namespace.run(f"{CUSTOMER} list").split())

    def _save_values(self) -> None:
        self._write("shop.yaml", yaml.safe_dump(self._values))

    def _write(self, name: str, text: str) -> None:
        (self._folder / name).write_text(text, encoding="utf-8")
