"""Detects manifests that allow node data to be lost without explicitly deleting a PersistentVolumeClaim."""

from pathlib import PurePosixPath

# Resource kinds whose deletion can destroy data. Deleting a namespace also deletes its volume claims.
STORAGE = {"Namespace", "PersistentVolume", "PersistentVolumeClaim", "StorageClass"}
DELETING_VERBS = {"delete", "deletecollection", "*"}
DELETING_RESOURCES = {"namespaces", "persistentvolumes", "persistentvolumeclaims", "*"}


def find(manifests):
    """Returns a description of each data loss risk in the manifests."""
    found = []
    servers = 0
    for manifest in manifests:
        metadata, spec = manifest["metadata"], manifest.get("spec", {})
        name, annotations = f"{manifest['kind']} {metadata['name']}", metadata.get("annotations", {})
        if manifest["kind"] in STORAGE and annotations.get("helm.sh/resource-policy") != "keep":
            found.append(f"{name}: `helm uninstall` deletes it; annotate it with helm.sh/resource-policy: keep")
        if annotations.get("helm.sh/hook", "test") != "test":
            found.append(f"{name}: Helm runs this hook on {annotations['helm.sh/hook']}, and it may delete anything")
        for rule in manifest.get("rules", []):
            if DELETING_VERBS & set(rule["verbs"]) and DELETING_RESOURCES & set(rule.get("resources", [])):
                found.append(f"{name}: lets pods delete volumes")
        for event, policy in spec.get("persistentVolumeClaimRetentionPolicy", {}).items():
            if policy != "Retain":
                found.append(f"{name}: {event}: {policy} deletes volumes")
        claims = {claim["metadata"]["name"] for claim in spec.get("volumeClaimTemplates", [])}
        for container in filter(is_server, pod_spec(spec).get("containers", [])):
            servers += 1
            if data_volume(container) not in claims:
                found.append(f"{name}: the data directory is not on a volume of volumeClaimTemplates")
    return found if servers else [*found, "no container runs `mokv serve`: this test does not know where the data is"]


def pod_spec(spec):
    """Returns the pod spec of a Pod, or of a workload such as a StatefulSet or CronJob."""
    spec = spec.get("jobTemplate", {}).get("spec", spec)
    return spec.get("template", {}).get("spec", spec)


def is_server(container):
    return "serve" in container.get("command", []) + container.get("args", [])


def data_volume(container):
    """Returns the name of the volume that holds the data directory, or None if the directory is not on a volume."""
    env = {variable["name"]: variable.get("value") for variable in container.get("env", [])}
    data_dir = PurePosixPath(env.get("MOKV_DATA_DIR") or "/")
    mounts = [mount for mount in container.get("volumeMounts", []) if data_dir.is_relative_to(mount["mountPath"])]
    return max(mounts, key=lambda mount: len(mount["mountPath"]))["name"] if mounts else None
