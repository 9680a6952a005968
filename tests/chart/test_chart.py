"""The rendered chart matches the code. `tools/dev deploy-check kubernetes` runs it in real pods."""

import os
from typing import Any

import pytest
import yaml

from deploy_check import files
from deploy_check.kubernetes import blocks_under
from deploy_check.programs import run
from stress.nodes import CheckError
from tests.project.test_deploy import settings_of


def helm(*arguments: str) -> str:
    """Run a Helm command on the chart, with the values from the manual."""
    (values,) = blocks_under("Install", "yaml")
    program = os.environ.get("CASTY_HELM", "helm")
    return run(program, *arguments, files.CHART, "--values=-", "--kube-version=1.30.0", given=values)


def render(*settings: str, release: str = "shop") -> dict[str, Any]:
    """Return the chart's objects by `KIND/NAME`."""
    text = helm("template", release, "--namespace=prod", *(f"--set={setting}" for setting in settings))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(text)}


def pods_of(objects: dict[str, Any]) -> dict[str, Any]:
    return {
        name: each["spec"]["template"] for name, each in objects.items() if "template" in each.get("spec", {})
    }


@pytest.mark.parametrize("setting", ["replicas=1", "replicas=7", "maintenance=true", "archive.enabled=false"])
def test_chart_passes_lint(setting: str) -> None:
    helm("lint", "--strict", f"--set={setting}")


@pytest.mark.parametrize("browse", [False, True])
def test_node_accepts_the_environment_of_a_member(browse: bool) -> None:
    objects = render("replicas=5", f"dashboard.browse={browse}")
    (container,) = pods_of(objects)["StatefulSet/shop"]["spec"]["containers"]
    environment = files.image().environment
    for source in container["envFrom"]:
        if "configMapRef" in source:
            environment |= objects[f"ConfigMap/{source['configMapRef']['name']}"]["data"]
    for variable in container["env"]:
        environment[variable["name"]] = variable.get("value", "shop-0").replace("$(CASTY_NODE_ID)", "shop-0")

    settings = settings_of(files.Launch(["node"], environment))
    assert settings.advertise == "shop-0.shop.prod.svc:8001"
    assert "shop.prod.svc:8001" in settings.seeds
    assert settings.expected_cluster_size == 3
    assert settings.join_only
    assert settings.tls is not None
    assert settings.http_browse == settings.insecure == browse


def test_scaling_restarts_no_pod() -> None:
    assert pods_of(render("replicas=1")) == pods_of(render("replicas=7"))


def test_halted_members_keep_running_stay_reachable_and_can_be_updated() -> None:
    """They are live but not ready. With OrderedReady, Kubernetes updates no pod until all are ready."""
    objects = render()
    (container,) = pods_of(objects)["StatefulSet/shop"]["spec"]["containers"]
    assert {container[probe]["httpGet"]["path"] for probe in ("startupProbe", "livenessProbe")} == {"/livez"}
    assert objects["Service/shop"]["spec"]["publishNotReadyAddresses"]
    assert objects["StatefulSet/shop"]["spec"]["podManagementPolicy"] == "Parallel"


def test_client_can_pin_its_image() -> None:
    pods = pods_of(render("image.repository=shop", "image.tag=2", "clients.web.image.tag=1"))
    images = {name: pod["spec"]["containers"][0]["image"] for name, pod in pods.items()}
    assert images.pop("Deployment/shop-web") == "shop:1"
    assert set(images.values()) == {"shop:2"}


def test_selectors_match_only_the_intended_pods_of_their_release() -> None:
    """Kubernetes accepts a selector or port name that matches nothing, leaving the pods open or cut off."""
    shop = render("networkPolicy.httpFrom[0].podSelector.matchLabels.app=prometheus")
    other = render(release="other")
    assert not shop.keys() & other.keys()
    pods = pods_of(shop | other)

    def select(labels: dict[str, str]) -> set[str]:
        return {name for name, pod in pods.items() if labels.items() <= pod["metadata"]["labels"].items()}

    members = {"StatefulSet/shop"}
    policy = shop["NetworkPolicy/shop"]["spec"]
    assert select(shop["Service/shop-web"]["spec"]["selector"]) == {"Deployment/shop-web"}
    assert select(shop["Service/shop"]["spec"]["selector"]) == members
    assert select(shop["PodDisruptionBudget/shop"]["spec"]["selector"]["matchLabels"]) == members
    assert select(policy["podSelector"]["matchLabels"]) == members

    sources = {port["port"]: rule["from"] for rule in policy["ingress"] for port in rule["ports"]}
    (container,) = pods["StatefulSet/shop"]["spec"]["containers"]
    assert sources.keys() == {port["name"] for port in container["ports"]}
    admitted = {name for peer in sources["cluster"] for name in select(peer["podSelector"]["matchLabels"])}
    assert admitted == pods_of(shop).keys()


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ("replicas=2", "1, 3, 5, 7"),
        ("replicaCount=3", "not allowed"),
        ("image.tag=", "set image.tag"),
        ("replicas=3,removedMembers={shop-2}", "includes shop-2"),
        ("env.CASTY_JOIN_ONLY=0", "the chart sets CASTY_JOIN_ONLY"),
        ("env.CASTY_PERSISTENCE_DIR=/tmp/data", "depend on the image's CASTY_PERSISTENCE_DIR"),
        (f"clients.{'w' * 59}.command={{sh}}", "exceeds 63 characters"),
        ("clients.node.command={sh}", "is reserved"),
        ("dashboard.browse=true,networkPolicy.enabled=false", "would show your data"),
    ],
)
def test_invalid_values_are_refused(setting: str, error: str) -> None:
    with pytest.raises(CheckError, match=error):
        render(setting)


@pytest.mark.parametrize("release", ["shop.eu", "42", "s" * 53])
def test_release_name_that_kubernetes_cannot_use_is_refused(release: str) -> None:
    with pytest.raises(CheckError, match="must start with a letter"):
        render(release=release)
