"""Validates compose.yaml with Compose, then checks its mounted files, its image tag and the settings of its nodes."""

import pathlib
import shutil
import subprocess
import sys
import tempfile
from typing import Any

import yaml

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
FILE = ROOT / "compose.yaml"


def check_node(mokv: str, name: str, service: dict[str, Any]) -> None:
    version = subprocess.check_output([mokv, "version"], text=True).split()[1]
    assert service["image"] == f"mokv:{version}", f"{name} uses {service['image']}, but mokv has version {version}"
    variables = service["environment"]
    data_dir, mounts = pathlib.Path(variables["MOKV_DATA_DIR"]), [mount.split(":")[1] for mount in service["volumes"]]
    assert any(data_dir.is_relative_to(mount) for mount in mounts), f"{name}: {data_dir} is not on a volume"
    with tempfile.TemporaryDirectory() as data:
        variables = {**variables, "MOKV_DATA_DIR": data}
        checked = subprocess.run([mokv, "config"], env=variables, capture_output=True, text=True, check=False)
    assert checked.returncode == 0 and "warning" not in checked.stderr, f"{name}: {checked.stderr}"


def main() -> None:
    compose = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    subprocess.run([*compose, "--file", str(FILE), "config", "--quiet"], check=True)
    services = yaml.safe_load(FILE.read_text())["services"]
    for name, service in services.items():
        sources = [mount.split(":")[0] for mount in service.get("volumes", []) if mount.startswith(".")]
        missing = [source for source in sources if not (ROOT / source).exists()]
        assert not missing, f"{name} mounts files that do not exist: {missing}"
    nodes = {name: service for name, service in services.items() if "build" in service}
    assert len(nodes) == 3, f"expected three nodes: {list(nodes)}"
    for name, service in nodes.items():
        check_node(sys.argv[1], name, service)
    print("compose.yaml is valid, and mokv accepts the settings of its three nodes")


main()
