"""Tests that chart upgrades preserve live state and are rejected if old and new pods would be incompatible."""

from typing import Any

import helm_python
import kept_values
import yaml
from api_server import ApiServer
from helm_python import Chart

TLS: dict[str, dict[str, Any]] = {
    "off": {"insecure": True, "allowTurningOff": {"certificate": True, "gossipKey": True}},
    "prefer": {"tls": {"existingSecret": "certificate", "mode": "prefer"}},
    "require": {"tls": {"existingSecret": "certificate"}},
    "key-prefer": {"tls": {"mode": "prefer"}},
    "key": {"allowTurningOff": {"certificate": True}},
}
# Sequences of TLS modes to upgrade through. Each is paired with a substring of the error expected from the last
# upgrade, or None if it should succeed. A "..." suffix means that the next upgrade starts before the rollout
# finishes.
TLS_CHANGES = [
    (["off", "prefer", "require"], None),
    (["require", "prefer", "off"], None),
    (["off", "require"], "command with --reset-then-reuse-values --set tls.mode=prefer"),
    (["require", "off"], "--reset-then-reuse-values --set tls=null"),
    (["off", "prefer...", "require"], "rollout status"),
    (["require", "prefer...", "off"], "rollout status"),
    # Reverting an unfinished rollout is allowed, for example to recover from a missing certificate.
    (["off", "prefer...", "off"], None),
    (["require", "prefer...", "require"], None),
    # Requiring TLS is still rejected after a second unfinished upgrade, because some pods may not have TLS yet.
    (["off", "prefer...", "prefer...", "require"], "rollout status"),
    (["off", "key-prefer", "key"], None),
    (["key", "key-prefer", "off"], None),
    (["off", "key-prefer...", "key"], "rollout status"),
    (["key", "off"], "--set tls=null,insecure=true"),
    (["key", "require"], "can't connect to each other"),
    (["require", "key"], "can't connect to each other"),
]
# Values of a running release, each with the values of an upgrade and the protections that this upgrade would turn off.
DROPS: list[tuple[dict[str, Any], dict[str, Any], list[str]]] = [
    ({"backup": {"to": "s3://b/f", "existingSecret": "keys"}}, {}, ["backup", "backupSecret"]),
    ({"backup": {"to": "s3://b/f", "existingSecret": "keys"}}, {"backup": {"to": "s3://b/f"}}, ["backupSecret"]),
    ({"config": {"backup-to": "s3://b/f"}}, {"backup": {"to": ""}}, ["backup"]),
    ({"config": {"backup-to": "s3://b/f"}}, {"backup": {"to": "s3://b/f"}}, []),
    ({"config": {"auth": "yes"}}, {}, ["permissions"]),
    ({"config": {"auth": False}}, {}, []),
    ({"extraEnv": [{"name": "AUTH", "value": "true"}]}, {}, []),
    ({"replicas": 1, "tls": {"existingSecret": "certificate"}}, {"replicas": 1}, ["certificate"]),
    ({"replicas": 1, "tls": {"existingSecret": "a"}}, {"replicas": 1, "insecure": True}, ["certificate", "gossipKey"]),
    ({"insecure": True, "gossipEncryption": {"generate": True}}, {"insecure": True}, ["gossipKey"]),
    ({"insecure": True, "gossipEncryption": {"generate": True}}, {"tls": {"mode": "prefer"}}, []),
    ({"replicas": 1}, {"replicas": 1, "insecure": True}, []),
]


class Release:
    """A simulated Helm release whose rendered StatefulSet is stored in a fake API server."""

    def __init__(self, chart: Chart, values: dict[str, Any]) -> None:
        self.chart = chart
        self.api = ApiServer()
        self.upgrade(values)

    def upgrade(self, values: dict[str, Any], is_finished: bool = True) -> dict[str, Any]:
        """Upgrades the release. If `is_finished` is false, some pods stay on the previous revision."""
        manifest = self.api.render(self.chart, values)["mokv/templates/statefulset.yaml"]
        stateful_set: dict[str, Any] = yaml.safe_load(manifest)
        stateful_set["metadata"]["generation"] = 1
        revisions = {"currentRevision": "new" if is_finished else "old", "updateRevision": "new"}
        stateful_set["status"] = {"observedGeneration": 1, **revisions}
        self.api.stateful_set = stateful_set
        return stateful_set

    def error(self, values: dict[str, Any]) -> str | None:
        """Returns the error from rendering an upgrade to `values`, or None if the upgrade is allowed."""
        try:
            self.api.render(self.chart, values)
        except helm_python.HelmError as error:
            assert not kept_values.find_dropping(str(error)), f"the advice drops earlier values: {error}"
            return str(error)
        return None


def check_tls(chart: Chart) -> int:
    for modes, expected in TLS_CHANGES:
        first, *between, last = [(TLS[mode.removesuffix("...")], not mode.endswith("...")) for mode in modes]
        release = Release(chart, first[0])
        for values, is_finished in between:
            release.upgrade(values, is_finished)
        error = release.error(last[0])
        is_right = error is None if expected is None else expected in (error or "")
        assert is_right, f"TLS {' -> '.join(modes)}: {error}"
    # A single-node release may switch directly to requiring TLS, because it has no peer connections.
    assert Release(chart, {"replicas": 1, "insecure": True}).error({"replicas": 1, **TLS["require"]}) is None
    return len(TLS_CHANGES) + 1


def check_open_release(chart: Chart) -> int:
    """Checks that the defaults close neither an open release nor the volumes that it left, and name both choices."""

    def assert_must_choose(release: Release, values: dict[str, Any]) -> None:
        error = release.error(values) or ""
        assert "--set insecure=true" in error and "tls.mode=prefer" in error, error
        for choice in ({"insecure": True}, {"tls": {"mode": "prefer"}}):
            assert release.error({**values, **choice}) is None, choice

    for replicas in (1, 3):
        release = Release(chart, {"replicas": replicas, "insecure": True})
        assert_must_choose(release, {"replicas": replicas})
    assert release.api.stateful_set
    claim = release.api.stateful_set["spec"]["volumeClaimTemplates"][0]
    release.api.stateful_set, release.api.kept = None, {"persistentvolumeclaims/data-mokv-0": claim}
    assert_must_choose(release, {})
    release.api.kept["secrets/mokv-key"] = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mokv-key"}}
    assert release.error({}) is None
    return 4


def check_drops(chart: Chart) -> int:
    """Checks that an upgrade turns a protection off only if `allowTurningOff` names it."""
    for running, values, lost in DROPS:
        release = Release(chart, running)
        for missing in lost:
            error = release.error({**values, "allowTurningOff": {name: name != missing for name in lost}}) or ""
            assert f"--set allowTurningOff.{missing}=true" in error, f"{running} -> {values}: {error}"
        error = release.error({**values, "allowTurningOff": dict.fromkeys(lost, True)}) or ""
        assert not error, f"{running} -> {values}: {error}"
    return len(DROPS)


def check_storage(chart: Chart) -> int:
    release = Release(chart, {"storage": "1Gi"})
    assert "patch pvc data-mokv-0" in (release.error({"storage": "2Gi"}) or "")
    assert release.error({"storage": "1024Mi"}) is None
    assert "delete statefulset mokv --cascade" in (release.error({"storage": "2Gi"}) or "")
    replicas = {"readReplicas": {"enabled": True}}
    manifests = release.api.render(chart, replicas)["mokv/templates/read-replicas.yaml"]
    release.api.read_replicas = next(yaml.safe_load_all(manifests))
    assert "delete statefulset mokv mokv-replica --cascade" in (release.error({**replicas, "storage": "2Gi"}) or "")
    return 2


def check_replicas(chart: Chart) -> int:
    """Checks that upgrades keep a replica count set by `kubectl scale` until the `replicas` value changes."""
    release = Release(chart, {})
    assert release.api.stateful_set
    release.api.stateful_set["spec"]["replicas"] = 5
    assert release.upgrade({"logLevel": "debug"})["spec"]["replicas"] == 5
    assert release.upgrade({"replicas": 7})["spec"]["replicas"] == 7
    return 1


def check_disruption_budget(chart: Chart) -> int:
    """Checks that a single-node release has a disruption budget that still allows its pod to be evicted.

    The budget must exist from the start, because `kubectl scale` adds pods without rendering the chart.
    """
    release = Release(chart, {"replicas": 1})
    assert release.api.stateful_set
    for running, policy in ((1, "AlwaysAllow"), (3, "IfHealthyBudget")):
        release.api.stateful_set["spec"]["replicas"] = running
        manifest = release.api.render(chart, {"replicas": 1})["mokv/templates/poddisruptionbudget.yaml"]
        budget = (yaml.safe_load(manifest) or {}).get("spec", {})
        found = (budget.get("maxUnavailable"), budget.get("unhealthyPodEvictionPolicy"))
        assert found == (1, policy), f"{running} pods: {found}"
    return 2


def check_notes(chart: Chart) -> int:
    """Checks that with `scaleDown` disabled, NOTES.txt lists the leave command before the scale command."""
    release = Release(chart, {})
    assert release.api.stateful_set
    release.api.stateful_set["spec"]["replicas"] = 5
    notes = release.api.render(chart, {"scaleDown": {"enabled": False}})["mokv/templates/NOTES.txt"]
    steps = ["leave --node mokv-4", "--replicas 4"]
    places = [notes.find(step) for step in steps]
    assert -1 not in places and places == sorted(places), notes
    assert "starts 5 nodes" in notes, notes
    return 1


def check(chart: Chart) -> int:
    passed = check_storage(chart) + check_replicas(chart) + check_disruption_budget(chart) + check_tls(chart)
    passed += check_notes(chart) + check_open_release(chart) + check_drops(chart)
    print(f"{passed} upgrades of a running release end as they should")
    return passed
