"""Checks what the chart renders for the tools and platforms that install it."""

import pathlib
import re
import shutil
import tempfile
from typing import Any

import helm_python
import yaml
from api_server import ApiServer
from data_loss import pod_spec
from helm_python import Chart
from keys import render, variables

HERE = pathlib.Path(__file__).parent
CHART = HERE.parent.parent / "deploy" / "mokv"
USERS: dict[str, Any] = {"users": {"existingSecret": "users"}, "config": {"auth": True}}


def of_kind(kind: str, manifests: list[dict[str, Any]]) -> list[dict[str, Any]]:
    found = [manifest for manifest in manifests if manifest["kind"] == kind]
    assert found, f"there is no {kind}"
    return found


def pods(manifests: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [pod_spec(manifest["spec"]) for manifest in manifests if manifest["kind"] in ("StatefulSet", "Job", "Pod")]


def check_equal_renderings(chart: Chart) -> int:
    """Checks that nothing but the values decides a rendering, because Argo CD renders each sync as an install."""
    paths = sorted((HERE / "values").glob("*.yaml"))
    for path in paths:
        values = {name: value for name, value in yaml.safe_load(path.read_text()).items() if name != "_release"}
        install = chart.render(values, name="mokv", namespace="default", is_install=True)
        assert install == chart.render(values, name="mokv", namespace="default", is_upgrade=True, revision=7), path.name
    return len(paths)


def check_scaling_without_lookup(chart: Chart) -> int:
    """Checks that added pods can't form a second cluster, and that scaling from three pods up restarts none."""
    sets = {count: of_kind("StatefulSet", render(chart, {"replicas": count}))[0] for count in (1, 2, 3, 5, 7)}
    for count, stateful_set in sets.items():
        settings = variables(stateful_set)
        others = set(settings["MOKV_BOOTSTRAP_NODES"].split(",")) - {"mokv-0"}
        assert len(others) + 1 == int(settings["MOKV_BOOTSTRAP_EXPECT"]), f"{count} pods: {settings}"
    assert sets[3]["spec"]["template"] == sets[5]["spec"]["template"] == sets[7]["spec"]["template"]
    (stateful_set,) = of_kind("StatefulSet", render(chart, {"replicas": 5, "config": {"bootstrap-expect": 4}}))
    assert variables(stateful_set)["MOKV_BOOTSTRAP_NODES"] == "mokv-0,mokv-1,mokv-2,mokv-3"
    return 2


def load_on_openshift() -> Chart:
    """Returns a copy of the chart that looks for an API of every cluster, because Helm's SDK can't add OpenShift's."""
    with tempfile.TemporaryDirectory() as work:
        helpers = shutil.copytree(CHART, pathlib.Path(work, "mokv")) / "templates" / "_helpers.tpl"
        helpers.write_text(helpers.read_text().replace('"security.openshift.io/v1"', '"apps/v1"'))
        return Chart.load(f"{work}/mokv")


def check_user_ids(chart: Chart) -> int:
    names = ("runAsUser", "runAsGroup", "fsGroup")
    own = {"runAsUser": 1000680000, "fsGroup": 1000680000}
    openshift = load_on_openshift()
    cases: list[tuple[Chart, dict[str, Any], dict[str, int]]] = [
        (chart, {}, dict.fromkeys(names, 65532)),
        (openshift, {}, {}),
        (openshift, own, own),
        (chart, {"runAsNonRoot": True}, {}),
    ]
    for platform, context, expected in cases:
        values = {"podSecurityContext": context, "readReplicas": {"enabled": True}, **USERS}
        for pod in pods(render(platform, values)):
            found = pod["securityContext"]
            assert {name: found[name] for name in names if name in found} == expected, f"{context}: {found}"
            assert found["runAsNonRoot"] and found["seccompProfile"] == {"type": "RuntimeDefault"}, found
    return len(cases)


def check_ip_families(chart: Chart) -> int:
    """Checks that all Services get the same families, and none by default, so that the cluster chooses."""
    both = {"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]}
    for families in ({}, both):
        values = {"service": families, "redisPort": 6379, "readReplicas": {"enabled": True}}
        specs = [service["spec"] for service in of_kind("Service", render(chart, values))]
        assert [{name: spec[name] for name in both if name in spec} for spec in specs] == [families] * 4, specs
    return 2


def load_parent(aliases: list[str]) -> Chart:
    """Returns an application's chart that depends on mökv once for each alias."""
    dependencies = [{"name": "mokv", "version": "*", "alias": one, "condition": f"{one}.enabled"} for one in aliases]
    with tempfile.TemporaryDirectory() as work:
        shutil.copytree(CHART, f"{work}/charts/mokv")
        metadata = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
        pathlib.Path(work, "Chart.yaml").write_text(yaml.safe_dump(metadata))
        return Chart.load(work)


def check_dependency(_: Chart) -> int:
    """Checks that aliases get valid names and select only their own objects, and that advice names their values."""
    on = {"enabled": True, "metrics": {"serviceMonitor": {"enabled": True}}}
    values = {"global": {"team": "a"}, "lockStore": on, "user_cache": on, "unused": {"enabled": False}}
    manifests = render(load_parent(["lockStore", "user_cache", "unused"]), values)
    names = [(manifest["kind"], manifest["metadata"]["name"]) for manifest in manifests]
    assert len(set(names)) == len(names) and all(re.fullmatch("[a-z0-9-]+", name) for _, name in names), names
    assert [name for kind, name in names if kind == "StatefulSet"] == ["mokv-lockstore", "mokv-user-cache"], names
    for monitor in of_kind("ServiceMonitor", manifests):
        labels = monitor["spec"]["selector"]["matchLabels"].items()
        services = [one["metadata"] for one in of_kind("Service", manifests)]
        assert [one["name"] for one in services if labels <= one["labels"].items()] == [monitor["metadata"]["name"]]

    parent, api = load_parent(["store"]), ApiServer()
    (api.stateful_set,) = of_kind(
        "StatefulSet", render(parent, {"store": {"fullnameOverride": "mokv", "insecure": True}})
    )
    try:
        api.render(parent, {"store": {"fullnameOverride": "mokv"}})
    except helm_python.HelmError as error:
        assert "--set store.insecure=false,store.tls.mode=prefer" in str(error), error
    else:
        raise AssertionError("the upgrade closes an open release")
    return 2


def check_users(chart: Chart) -> int:
    """Checks that only the Job reads the users' Secret, that it may connect as root, and when it runs again."""

    def job(values: dict[str, Any]) -> dict[str, Any]:
        return next(
            one for one in of_kind("Job", render(chart, {**USERS, **values})) if "-users-" in one["metadata"]["name"]
        )

    for values, root, flag in [
        ({}, "mokv-key", "--cluster-key-file"),
        ({"tls": {"existingSecret": "own"}}, "own", "--tls-dir"),
    ]:
        pod = pod_spec(job(values)["spec"])
        assert [volume["secret"]["secretName"] for volume in pod["volumes"]] == [root, "users"], pod
        assert any(word.startswith(flag) for word in pod["containers"][0]["args"]), pod

    policy = {"enabled": True, "clients": [{"ipBlock": {"cidr": "fd00::/64"}}]}
    manifests = render(chart, {**USERS, "networkPolicy": policy})
    (nodes,) = of_kind("StatefulSet", manifests)
    assert "users" not in str(nodes), nodes
    admitted = of_kind("NetworkPolicy", manifests)[0]["spec"]["ingress"][1]["from"][0]["podSelector"]["matchLabels"]
    for client in (job({})["spec"]["template"], *of_kind("Pod", manifests)):
        assert admitted.items() <= client["metadata"]["labels"].items(), client

    assert (
        job({})["metadata"]
        == job({"replicas": 5})["metadata"]
        != job({"users": {**USERS["users"], "revision": 2}})["metadata"]
    )
    long = render(chart, {**USERS, "fullnameOverride": "a" * 60})
    assert all(len(one["metadata"]["name"]) <= 63 for one in of_kind("Job", long))
    return 5


def check(chart: Chart) -> int:
    checks = [
        check_equal_renderings,
        check_scaling_without_lookup,
        check_user_ids,
        check_ip_families,
        check_dependency,
        check_users,
    ]
    passed = sum(one(chart) for one in checks)
    print(f"{passed} renderings fit their platforms")
    return passed
