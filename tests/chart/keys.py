"""Checks which keys the nodes get, who creates them, and who may read them."""

from typing import Any

import yaml
from helm_python import Chart

KEY = {"MOKV_CLUSTER_KEY_FILE", "MOKV_PLAIN_CLIENTS"}
OWN = {"MOKV_TLS_DIR", "MOKV_ENCRYPT_KEY_FILE"}
SECURITY = KEY | OWN | {"MOKV_INSECURE", "MOKV_ENCRYPT_KEY"}
CREATED = ["mokv-key", "mokv-client"]
CERTIFICATE = {"tls": {"existingSecret": "certificate"}}
# Values, each with the nodes' security settings and the Secrets that the Job creates.
CASES: list[tuple[dict[str, Any], set[str], list[str]]] = [
    ({}, KEY, CREATED),
    ({"readReplicas": {"enabled": True}, "gossipEncryption": {"generate": True}}, KEY, CREATED),
    ({"clusterKey": {"create": False}}, KEY, []),
    # A node refuses plain-clients under prefer.
    ({"tls": {"mode": "prefer"}}, {"MOKV_CLUSTER_KEY_FILE"}, CREATED),
    ({"config": {"tls-mode": "prefer"}}, {"MOKV_CLUSTER_KEY_FILE"}, CREATED),
    ({"insecure": True}, {"MOKV_INSECURE"}, []),
    ({"insecure": True, **CERTIFICATE}, {"MOKV_INSECURE", "MOKV_TLS_DIR"}, []),
    (CERTIFICATE, OWN, ["mokv-gossip"]),
    ({"tls": {"certManager": {"issuerRef": {"name": "ca"}}}}, OWN, ["mokv-gossip"]),
    ({**CERTIFICATE, "gossipEncryption": {"existingSecret": "mine"}}, OWN, []),
    ({**CERTIFICATE, "config": {"encrypt-key": "a2V5"}}, {"MOKV_TLS_DIR", "MOKV_ENCRYPT_KEY"}, []),
    ({"config": {"tls-dir": "/vault/secrets"}}, {"MOKV_TLS_DIR"}, []),
]


def render(chart: Chart, values: dict[str, Any]) -> list[dict[str, Any]]:
    files = chart.render(values, name="mokv", namespace="default")
    texts = [text for name, text in sorted(files.items()) if name.endswith(".yaml")]
    return [manifest for text in texts for manifest in yaml.safe_load_all(text) if manifest]


def secrets_of(account: str, manifests: list[dict[str, Any]]) -> list[str]:
    """Returns the names of the Secrets that a service account may use."""
    bindings = [one for one in manifests if one["kind"] == "RoleBinding" and one["subjects"][0]["name"] == account]
    names = {binding["roleRef"]["name"] for binding in bindings}
    roles = [one for one in manifests if one["kind"] == "Role" and one["metadata"]["name"] in names]
    rules = [rule for role in roles for rule in role["rules"] if "secrets" in rule["resources"]]
    return [name for rule in rules for name in rule["resourceNames"]]


def variables(stateful_set: dict[str, Any]) -> dict[str, str]:
    env = stateful_set["spec"]["template"]["spec"]["containers"][0]["env"]
    return {variable["name"]: variable.get("value", "") for variable in env}


def check(chart: Chart) -> int:
    for values, settings, created in CASES:
        manifests = render(chart, values)
        assert manifests == render(chart, values), f"{values}: two renderings differ"
        kinds = [manifest["kind"] for manifest in manifests]
        assert "Secret" not in kinds and kinds.count("Job") == bool(created), f"{values}: {kinds}"
        assert (secrets_of("mokv", manifests), secrets_of("mokv-key", manifests)) == ([], created), values
        for manifest in manifests:
            if manifest["kind"] == "StatefulSet":
                assert variables(manifest).keys() & SECURITY == settings, f"{values}: {variables(manifest)}"

    config = {"tls-names": "kv.example.com", "plain-clients": "none"}
    manifests = render(chart, {"redisPort": 6379, "readReplicas": {"enabled": True}, "config": config})
    replicas, nodes = (variables(manifest) for manifest in manifests if manifest["kind"] == "StatefulSet")
    assert {"mokv", "mokv-redis.default.svc", "kv.example.com"} <= set(nodes["MOKV_TLS_NAMES"].split(",")), nodes
    assert "mokv-replica.default.svc.cluster.local" in replicas["MOKV_TLS_NAMES"].split(","), replicas
    assert nodes["MOKV_PLAIN_CLIENTS"] == "none"

    # Kubernetes refuses to change the pod of an existing Job.
    changes: list[dict[str, Any]] = [{}, {"image": {"tag": "next"}}, {"podLabels": {"a": "b"}}, CERTIFICATE]
    jobs = {one["metadata"]["name"] for values in changes for one in render(chart, values) if one["kind"] == "Job"}
    assert len(jobs) == len(changes), jobs
    print(f"{len(CASES)} releases get the keys that they should")
    return len(CASES) + 2
