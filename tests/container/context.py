"""Checks that the binary compiles from the files that .dockerignore lets into the image's build."""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

from docker.utils.build import exclude_paths

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent


def copy_context(to: pathlib.Path) -> int:
    """Copies the files that Docker's own client would send, and returns their number."""
    lines = (line.strip() for line in (ROOT / ".dockerignore").read_text().splitlines())
    patterns = [line for line in lines if line and not line.startswith("#")]
    files = [name for name in exclude_paths(str(ROOT), patterns) if (ROOT / name).is_file()]
    for name in files:
        (to / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, to / name)
    return len(files)


def main() -> None:
    # Keep the build directory outside the copy, so that the dependencies are checked only once. Do not share it with
    # the tests, because cargo would take the copied files for edits and compile the tests again.
    target = ROOT / (os.environ.pop("CARGO_BUILD_BUILD_DIR", "") or os.environ.get("CARGO_TARGET_DIR", "target"))
    with tempfile.TemporaryDirectory() as work:
        context = pathlib.Path(work)
        count = copy_context(context)
        for script in re.findall(r"\bsh (\S+)", (ROOT / "Dockerfile").read_text()):
            if not (context / script).exists():
                sys.exit(f"the Dockerfile runs {script}, which .dockerignore leaves out")
        check = ["cargo", "check", "--locked", "--bin", "mokv", "--target-dir", str(target / "context")]
        if subprocess.run(check, cwd=context, check=False).returncode != 0:
            sys.exit("mokv does not compile in the image: add the missing files to .dockerignore, as !PATH")
    print(f"mokv compiles from the {count} files that .dockerignore lets through")


main()
