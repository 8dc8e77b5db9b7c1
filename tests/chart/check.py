"""Renders the Helm chart and validates the output. Use tests/chart/run to run these checks."""

import difflib
import pathlib
import shutil
import sys
import tempfile
from typing import Any

import data_loss
import helm_python
import kept_values
import keys
import kubernetes_validate
import platforms
import server_settings
import upgrades
import yaml
from helm_python import Chart

HERE = pathlib.Path(__file__).parent
CHART = HERE.parent.parent / "deploy" / "mokv"
# The three latest Kubernetes minor versions for which kubernetes-validate has schemas.
MINORS = ["1.35", "1.36", "1.37"]
# Custom resource kinds, which have no built-in Kubernetes schema to validate against.
FOREIGN = {"ServiceMonitor", "PrometheusRule", "Certificate"}
# Invalid chart values, each paired with a substring of the expected error.
REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"replicas": 0}, "at '/replicas': minimum"),
    ({"replicass": 3}, "'replicass' not allowed"),
    ({"storage": "much"}, "at '/storage'"),
    ({"rpcPort": 70000}, "at '/rpcPort': maximum"),
    ({"image": {"pullPolicy": "Sometimes"}}, "at '/image/pullPolicy'"),
    ({"image": {"digest": "latest"}}, "at '/image/digest'"),
    ({"service": {"type": "Headless"}}, "at '/service/type'"),
    ({"volumeRetention": {"whenScaled": "Keep"}}, "at '/volumeRetention/whenScaled'"),
    ({"config": {"max_voters": 5}}, "'max_voters' not allowed"),
    ({"config": {"no-such-setting": 1}}, "at '/config': additional properties 'no-such-setting' not allowed"),
    ({"config": {"rpc-port": 9000}}, "Set rpcPort instead"),
    ({"config": {"metrics-port": 9000}}, "Set metricsPort instead"),
    ({"config": {"bind-addr": "0.0.0.0:9000"}}, "Set serfPort instead"),
    ({"config": {"node-name": "a"}}, "Set fullnameOverride instead"),
    ({"config": {"voter": False}}, "Set readReplicas.enabled instead"),
    ({"config": {"leader-zone": "b"}, "leaderZone": "a"}, "leaderZone is a"),
    ({"insecure": True, "tls": {"mode": "prefer"}}, "also set insecure=false"),
    ({"config": {"insecure": True}}, "Set insecure instead"),
    ({"config": {"cluster-key-file": "/key"}}, "the Secret mokv-key"),
    ({"config": {"encrypt-key": "a2V5"}}, "yours would not be used"),
    ({"gossipEncryption": {"existingSecret": "mine"}}, "yours would not be used"),
    ({"allowTurningOff": {"backups": True}}, "backups"),
    ({"config": {"pod-uid": "a"}}, "Remove config.pod-uid"),
    ({"config": {"advertise-addr": "a.example.com"}}, "$(MOKV_NODE_NAME)"),
    ({"config": {"redis-advertise-addr": "a.example.com:6379"}}, "$(MOKV_NODE_NAME)"),
    ({"config": {"data-dir": "/data"}}, "/var/lib/mokv"),
    ({"terminationGracePeriodSeconds": 1}, "at '/terminationGracePeriodSeconds'"),
    ({"tls": {"mode": "maybe"}}, "at '/tls/mode'"),
    ({"service": {"ipFamilies": ["ipv6"]}}, "at '/service/ipFamilies/0'"),
    ({"enabled": False}, "condition: mokv.enabled"),
    ({"extraEnv": [{"name": "MOKV_TLS_MODE", "value": "prefer"}]}, "Set config.tls-mode instead"),
    ({"extraVolumes": [{"name": "data", "emptyDir": {}}]}, "Choose another name"),
    ({"extraVolumeMounts": [{"name": "a", "mountPath": "/var/lib/mokv/data"}]}, "outside /var/lib/mokv"),
    ({"insecure": True, "users": {"existingSecret": "users"}}, "permissions need TLS"),
    ({"users": {"existingSecret": "users"}}, "--set config.auth=true"),
    ({"bootstrapExpect": 5}, "only 3 replicas"),
    ({"memoryQuotaPercent": 60, "resources": {"limits": {"memory": "lots"}}}, "memory"),
]
# Values files that deliberately allow volumes to be deleted.
DELETING_SETS = ["seven-expect.yaml"]
# Manifest changes that risk data loss, as (kind, patch, substring of the expected finding). The patch is applied to
# the chart's default manifest of that kind, or to an empty manifest if the chart has none.
DELETING: list[tuple[str, dict[str, Any], str]] = [
    ("StatefulSet", {"spec": {"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}}, "whenScaled: Delete"),
    (
        "StatefulSet",
        {"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}},
        "whenDeleted: Delete",
    ),
    ("StatefulSet", {"spec": {"volumeClaimTemplates": []}}, "data directory"),
    ("StatefulSet", {"spec": {"template": {"spec": {"containers": [{"args": ["serve"]}]}}}}, "data directory"),
    ("StatefulSet", {"spec": {"template": {"spec": {"containers": []}}}}, "no container runs"),
    ("PersistentVolumeClaim", {}, "`helm uninstall` deletes it"),
    ("Namespace", {"metadata": {"annotations": {"helm.sh/resource-policy": "delete"}}}, "`helm uninstall` deletes it"),
    ("Job", {"metadata": {"annotations": {"helm.sh/hook": "post-delete"}}}, "post-delete"),
    ("Role", {"rules": [{"resources": ["persistentvolumeclaims"], "verbs": ["get", "delete"]}]}, "lets pods delete"),
]


def render(chart: Chart, path: pathlib.Path) -> str:
    settings = yaml.safe_load(path.read_text()) or {}
    release = settings.pop("_release", {})
    name, namespace = release.get("name", "mokv"), release.get("namespace", "default")
    files = chart.render(settings, name=name, namespace=namespace, is_install=True)
    notes = files.pop("mokv/templates/NOTES.txt")
    assert "mokv set" in notes, notes
    return "".join(f"---\n# {name}\n{text.strip()}\n" for name, text in sorted(files.items()) if text.strip())


def judge(values: str, manifests: str) -> int:
    names = set()
    assert "<nil>" not in manifests and "<no value>" not in manifests, f"{values}: a value is missing"
    for manifest in parse(manifests):
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        assert len(name) <= 63, f"{values}: {kind} {name}: the name is too long"
        assert (kind, name) not in names, f"{values}: {kind} {name} is there twice"
        names.add((kind, name))
        if kind in FOREIGN:
            continue
        for minor in MINORS:
            kubernetes_validate.validate(manifest, minor, strict=True)
    return len(names)


def parse(manifests: str) -> list[dict[str, Any]]:
    return [manifest for manifest in yaml.safe_load_all(manifests) if manifest]


def merge(base: dict[str, Any], change: dict[str, Any]) -> dict[str, Any]:
    both = {key: merge(base[key], change[key]) for key in base.keys() & change.keys() if isinstance(base[key], dict)}
    return {**base, **change, **both}


def try_data_loss(manifests: list[dict[str, Any]]) -> int:
    """Checks that data_loss.find detects each dangerous change when it is applied to safe manifests."""
    defaults = {manifest["kind"]: manifest for manifest in manifests}
    for kind, change, expected in DELETING:
        changed = merge(defaults.get(kind, {"kind": kind, "metadata": {"name": "added"}}), change)
        found = data_loss.find({**defaults, kind: changed}.values())
        assert len(found) == 1 and expected in found[0], f"{kind} {change}: {found}"
    print(f"{len(DELETING)} ways to lose data are found")
    return len(DELETING)


def differences(name: str, manifests: str, defaults: str) -> str:
    """Returns the diff between the default manifests and `manifests`, as stored in golden/."""
    old, new = defaults.splitlines(keepends=True), manifests.splitlines(keepends=True)
    return "".join(difflib.unified_diff(old, new, "defaults.yaml", name, n=1))


def with_values_of(old_values: pathlib.Path, work: pathlib.Path) -> Chart:
    """Loads the chart with an older release's default values, to simulate `helm upgrade --reuse-values`."""
    folder = work / old_values.stem / "mokv"
    shutil.copytree(CHART, folder)
    shutil.copy(old_values, folder / "values.yaml")
    return Chart.load(str(folder))


def check_golden(chart: Chart, accept: bool) -> int:
    """Compares the rendered chart with golden/, for each values file and each older release's defaults."""
    defaults = render(chart, HERE / "values" / "defaults.yaml")
    sets = [(path.name, render(chart, path)) for path in sorted((HERE / "values").glob("*.yaml"))]
    with tempfile.TemporaryDirectory() as work:
        for path in sorted((HERE / "reused").glob("*.yaml")):
            reused = with_values_of(path, pathlib.Path(work))
            sets.append((f"reused-{path.name}", render(reused, HERE / "values" / "defaults.yaml")))
    wrong = []
    for name, manifests in sets:
        count = judge(name, manifests)
        found = data_loss.find(parse(manifests))
        # Only values files that explicitly opt in may produce manifests that can delete data.
        assert bool(found) == (name in DELETING_SETS), f"{name}: a command can delete data: {found}"
        golden, kept = HERE / "golden" / name, manifests
        if name != "defaults.yaml":
            golden, kept = golden.with_suffix(".diff"), differences(name, manifests, defaults)
        if accept:
            golden.write_text(kept)
        elif not golden.exists() or golden.read_text() != kept:
            wrong.append(name)
        print(f"{name}: {count} manifests, valid for Kubernetes {', '.join(MINORS)}")
    assert not wrong, f"differs from golden: {wrong}; look at `tests/chart/run --accept; git diff`"
    return len(sets)


def check_refused(chart: Chart) -> int:
    for settings, expected in REFUSED:
        try:
            chart.render(settings, name="mokv", namespace="default")
        except helm_python.HelmError as error:
            assert expected in str(error), f"{settings}: {error}"
        else:
            raise AssertionError(f"{settings} is not refused")
    print(f"{len(REFUSED)} wrong values are refused with a reason")
    return len(REFUSED)


def check_protocols(chart: Chart) -> int:
    """Checks that the port protocols declared to gateways, meshes and Prometheus match the TLS settings."""
    monitored = {"metrics": {"serviceMonitor": {"enabled": True}}}
    tls = {"existingSecret": "certificate"}
    ca = {"secret": {"name": "certificate", "key": "ca.crt"}}
    cases: list[tuple[dict[str, Any], tuple[str, str], str, dict[str, Any] | None]] = [
        ({"insecure": True}, ("kubernetes.io/h2c", "kubernetes.io/h2c"), "http", None),
        (
            {"config": {"metrics-tls": True}},
            ("https", "https"),
            "https",
            {"ca": {"secret": {"name": "mokv-client", "key": "ca.crt"}}, "serverName": "node.mokv.internal"},
        ),
        ({"tls": {**tls, "mode": "prefer"}}, ("kubernetes.io/h2c", "tcp"), "http", None),
        ({"tls": tls}, ("https", "https"), "http", None),
        ({"tls": tls, "service": {"type": "LoadBalancer"}}, ("tls", "https"), "http", None),
        (
            {"tls": tls, "config": {"metrics-tls": True, "tls-node-name": "node.shop"}},
            ("https", "https"),
            "https",
            {"ca": ca, "serverName": "node.shop"},
        ),
    ]
    for values, protocols, scheme, tls_config in cases:
        files = chart.render({**monitored, **values}, name="mokv", namespace="default")
        peers, clients = parse(files["mokv/templates/services.yaml"])
        found = tuple(service["spec"]["ports"][0].get("appProtocol") for service in (clients, peers))
        assert found == protocols, f"{values}: {found}"
        (endpoint,) = parse(files["mokv/templates/monitoring.yaml"])[0]["spec"]["endpoints"]
        assert endpoint.get("scheme", "http") == scheme, f"{values}: {endpoint}"
        assert endpoint.get("tlsConfig") == tls_config, f"{values}: {endpoint}"
    print("ports are declared as what they are, with TLS and without")
    return len(cases)


def main() -> None:
    report = helm_python.lint(str(CHART), strict=True)
    complaints = [message for message in report["messages"] if message["severity"] >= 2] + report["errors"]
    assert not complaints, complaints
    for path in (CHART / "templates").rglob("[!_]*.*"):
        # Require every template to start with mokv.addValues. Helm's rendering order is not fixed, so a missing
        # include would only fail intermittently.
        assert path.read_text().startswith('{{- include "mokv.addValues" . -}}'), (
            f"{path} does not begin with mokv.addValues"
        )
    chart = Chart.load(str(CHART))
    passed = check_golden(chart, accept="--accept" in sys.argv)
    passed += check_protocols(chart)
    passed += server_settings.check(chart)
    passed += keys.check(chart)
    passed += platforms.check(chart)
    passed += check_refused(chart)
    passed += upgrades.check(chart)
    passed += kept_values.check()
    passed += try_data_loss(parse(render(chart, HERE / "values" / "defaults.yaml")))
    print(f"{passed} passed, 0 failed")


main()
