"""Checks what the chart renders for the tools and platforms that install it."""

import pathlib
from typing import Any

import yaml
from helm_python import Chart
from keys import render, variables

HERE = pathlib.Path(__file__).parent


def of_kind(kind: str, manifests: list[dict[str, Any]]) -> list[dict[str, Any]]:
    found = [manifest for manifest in manifests if manifest["kind"] == kind]
    assert found, f"there is no {kind}"
    return found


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


def check(chart: Chart) -> int:
    checks = [
        check_equal_renderings,
        check_scaling_without_lookup,
    ]
    passed = sum(one(chart) for one in checks)
    print(f"{passed} renderings fit their platforms")
    return passed
