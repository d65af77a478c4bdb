"""The manifests in ``deploy/kubernetes``."""

import os
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import kubernetes_validate
import pytest
import yaml

from deploy.local import TREE
from operations.observability.metrics import METRICS
from sekali import env
from sekali.conf import Conf, conf
from tests.deploy.time_limits import longest_time_limit

FOLDER = TREE / "deploy" / "kubernetes"
#: The version whose published schemas the manifests must match.
VERSION = "1.34"

Manifest = dict[str, Any]


def merged(base: Any, patch: Any) -> Any:
    """A strategic merge as kustomize makes it: lists of named items are merged by name."""
    if isinstance(base, dict) and isinstance(patch, dict):
        both = {name: merged(base[name], patch[name]) for name in base.keys() & patch.keys()}
        return base | patch | both
    if isinstance(base, list) and all(isinstance(item, dict) and "name" in item for item in base):
        by_name = {item["name"]: item for item in base}
        for item in patch:
            by_name[item["name"]] = merged(by_name.get(item["name"], {}), item)
        return list(by_name.values())
    return patch


def manifests() -> Iterator[Manifest]:
    """All objects, as ``kubectl kustomize`` prints them."""
    kustomization = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
    patches = {
        patch["target"]["kind"]: yaml.safe_load((FOLDER / patch["path"]).read_text())
        for patch in kustomization["patches"]
    }
    for name in kustomization["resources"]:
        for manifest in yaml.safe_load_all((FOLDER / name).read_text()):
            if patch := patches.get(manifest["kind"]):
                yield merged(manifest, {"spec": patch["spec"]})
            else:
                yield manifest


ALL = {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in manifests()}
PODS = {
    name: manifest["spec"]["template"]["spec"]
    for (_, name), manifest in ALL.items()
    if "template" in manifest.get("spec", {})
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ALL, ids="/".join)
def test_each_manifest_matches_the_published_schema(name: tuple[str, str]) -> None:
    kubernetes_validate.validate(ALL[name], VERSION, strict=True)


@pytest.mark.slow
def test_control_a_misspelt_field_is_found() -> None:
    wrong = merged(ALL["Deployment", "api"], {"spec": {"replica": 3}})
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(wrong, VERSION, strict=True)


def test_each_role_has_a_pod_without_rights() -> None:
    roles = set(re.findall(r"^    (\w+)\)", (TREE / "deploy" / "start").read_text(), re.MULTILINE))
    assert set(PODS) == roles - {"beat"}
    for name, pod in PODS.items():
        (container,) = pod["containers"]
        assert container["args"][0] == name
        assert pod["securityContext"]["runAsNonRoot"]
        assert container["securityContext"]["readOnlyRootFilesystem"]


def test_no_service_can_set_a_variable_of_a_pod() -> None:
    """A Service named flower would add FLOWER_PORT, and one named sekali-api SEKALI_API_PORT."""
    for name, pod in PODS.items():
        assert pod["enableServiceLinks"] is False, name


def test_a_scaled_deployment_names_no_number_of_pods() -> None:
    """Each ``kubectl apply`` would go back to it."""
    scaled = [
        manifest["spec"]["scaleTargetRef"]["name"]
        for (kind, _), manifest in ALL.items()
        if kind == "HorizontalPodAutoscaler"
    ]
    assert scaled
    for name in scaled:
        assert "replicas" not in ALL["Deployment", name]["spec"], name


def test_a_worker_may_end_its_attempts() -> None:
    assert longest_time_limit() + 1 < PODS["worker"]["terminationGracePeriodSeconds"]


def test_an_api_may_answer_its_requests() -> None:
    pod = PODS["api"]
    sleep = float(pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][1])
    grace = vars(Conf)["SEKALI_SHUTDOWN_GRACE"].default
    assert sleep + grace + 1 < pod["terminationGracePeriodSeconds"]


def test_selectors_settings_and_metrics_exist() -> None:
    labels = [
        manifest["spec"]["template"]["metadata"]["labels"]
        for manifest in ALL.values()
        if "template" in manifest.get("spec", {})
    ]
    for (kind, _), manifest in ALL.items():
        if kind in {"Service", "PodDisruptionBudget", "Deployment"}:
            selector = manifest["spec"]["selector"]
            assert selector.get("matchLabels", selector) in labels
        if kind == "HorizontalPodAutoscaler":
            assert ("Deployment", manifest["spec"]["scaleTargetRef"]["name"]) in ALL
    known = {*env.VARIABLES, *(setting.attribute for setting in conf.declared())}
    assert set(ALL["ConfigMap", "sekali-settings"]["data"]) <= known
    text = "".join(path.read_text() for path in FOLDER.iterdir())
    named = set(re.findall(r"\bsekali_\w+", text))
    assert named
    assert named <= {metric.name for metric in METRICS.values()}


@pytest.mark.parametrize("name", ["worker", "restocking", "dispatcher"])
def test_a_release_that_crashes_on_start_replaces_no_pod(name, tmp_path):
    spec = ALL["Deployment", name]["spec"]
    assert spec["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
    assert spec["minReadySeconds"] > 0
    probe = PODS[name]["containers"][0]["startupProbe"]["exec"]["command"]
    alive = tmp_path / "alive"
    environment = os.environ | {"SEKALI_ALIVE_PATH": str(alive)}
    assert subprocess.call(probe, env=environment) != 0
    alive.touch()
    assert subprocess.call(probe, env=environment) == 0
