"""Checks that the chart's schema lists every server setting, and that `config` overrides the chart's defaults."""

import json
import pathlib
import re
from typing import Any

import yaml
from helm_python import Chart

ROOT = pathlib.Path(__file__).parent.parent.parent
SOURCE = ROOT / "crates/mokv-server/src/server/config"
# Patterns that extract the settings' names and aliases from settings.rs, and the CLI's environment variables
# from layer.rs.
SETTING = re.compile(r'(?:value\(\s*|alias\()"([a-z-]+)"')
COMMAND_VARIABLES = re.compile(r"VARIABLES_OF_THE_COMMAND_LINE: &\[&str\] =\s*&\[(.*?)\]", re.DOTALL)

# Values of `config` that the chart must accept, including overrides of settings that the chart sets itself.
TAKEN: list[dict[str, Any]] = [
    {"remove-failed-after": "1m", "max-voters": 5, "snapshot-threshold": "32MiB", "start-join-addrs": "other:8401"},
    {"log-level": "debug", "memory-quota": "1GiB", "shutdown-delay": "9s", "bootstrap-expect": 2, "tls-mode": "prefer"},
    {"rpc-port": 8400, "metrics-port": "4000", "bind-addr": "[::]:8401", "data-dir": "/var/lib/mokv/other"},
    {"advertise-addr": "$(MOKV_NODE_NAME).example.com"},
    # Include a large integer, because Helm parses it as a float and would render it in scientific notation.
    {"memory-quota": 1073741824, "heartbeat-interval": "0.2s"},
    {"endpoints": "127.0.0.1:8400", "timeout": "30s"},
]


def known_to_server() -> set[str]:
    table = (SOURCE / "settings.rs").read_text().partition("pub const SETTINGS")[2]
    variables = COMMAND_VARIABLES.search((SOURCE / "layer.rs").read_text())
    names = set(SETTING.findall(table))
    assert variables and len(names) > 40, f"{SOURCE} is written in another way: {names}"
    return names | {name.lower().replace("_", "-") for name in re.findall(r'"MOKV_(\w+)"', variables[1])}


def check(chart: Chart) -> int:
    schema = json.loads((ROOT / "deploy/mokv/values.schema.json").read_text())
    names, known = known_to_server(), set(schema["properties"]["config"]["properties"])
    assert known == names, f"config in values.schema.json lacks {names - known}, and has {known - names}"
    for config in TAKEN:
        manifest = chart.render({"config": config}, name="mokv", namespace="default")["mokv/templates/statefulset.yaml"]
        variables = yaml.safe_load(manifest)["spec"]["template"]["spec"]["containers"][0]["env"]
        values = {variable["name"]: variable.get("value") for variable in variables}
        assert len(values) == len(variables), f"{config}: a variable is there twice: {variables}"
        for name, value in config.items():
            assert values[f"MOKV_{name.replace('-', '_').upper()}"] == str(value), f"{name}: {values}"
    print(f"{len(names)} settings of the server are known")
    return len(TAKEN) + 1
