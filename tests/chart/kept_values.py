"""Checks that every Helm upgrade in the docs, the chart and the Makefiles keeps the release's earlier values."""

import pathlib
import re
import subprocess

ROOT = pathlib.Path(__file__).parent.parent.parent
FILES = ["*.md", "*.mk", "Makefile", "deploy"]
KEEP = "--reset-then-reuse-values"
# Helm ignores KEEP if one of these flags is present too.
OVERRIDING = {"--reset-values", "--reuse-values"}
# A command, or advice to run one. It ends with its line, its code span, or the shell's next command or comment.
UPGRADE = re.compile(r"(?:\bhelm (?:-\S+ (?:\S+ )?)*upgrade |(?:[Uu]pgrade|Helm command) with `?(?=-))([^`\n;&|#]+)")
# Texts, each paired with whether it drops values.
SAMPLES = [
    ("helm upgrade mokv deploy/mokv --set a=b", True),
    ("helm -n shop upgrade --install mokv deploy/mokv -f new.yaml", True),
    ("helm upgrade mokv deploy/mokv --reuse-values --set a=b", True),
    (f"helm upgrade mokv deploy/mokv {KEEP} --reset-values", True),
    (f"helm upgrade a chart --set a=b && helm upgrade b chart {KEEP}", True),
    (f"`helm upgrade --set a=b` is shorter than `{KEEP}`", True),
    ("upgrade with `--set a=b` first", True),
    ("Repeat this Helm command with --set a=b", True),
    (f"helm upgrade mokv deploy/mokv \\\n    {KEEP} --set a=b", False),
    ("`helm upgrade` keeps the count, and `helm upgrade --reuse-values` the old defaults", False),
]


def find_dropping(text: str) -> list[str]:
    """Returns the upgrades in `text` that drop earlier values or keep an old chart's defaults."""
    found = []
    for match in UPGRADE.finditer(text.replace("\\\n", " ")):
        words = set(match[1].replace('"', " ").split())
        only_names_a_flag = words <= OVERRIDING
        if not only_names_a_flag and (KEEP not in words or words & OVERRIDING):
            found.append(match[0])
    return found


def check() -> int:
    for text, drops in SAMPLES:
        assert bool(find_dropping(text)) == drops, text
    tracked = subprocess.check_output(["git", "ls-files", *FILES], cwd=ROOT, text=True).splitlines()
    names = [name for name in tracked if (ROOT / name).exists()]
    assert "docs/kubernetes.md" in names, names
    found = [f"{name}: {command}" for name in names for command in find_dropping((ROOT / name).read_text())]
    assert not found, f"these upgrades need {KEEP}:\n" + "\n".join(found)
    print(f"the upgrade commands in {len(names)} files keep earlier values")
    return len(SAMPLES) + 1
