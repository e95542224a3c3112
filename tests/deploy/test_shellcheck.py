"""Run ShellCheck on the project's shell scripts. A new script is found without being listed."""

import shutil
import subprocess

import pytest

from deploy.util.checkout import CHECKOUT_DIR

ACCEPTED_FINDINGS = (
    "SC1091",  # The examples read files that exist only on a node.
    "SC2012",  # They also list directories whose names are version numbers.
)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("shellcheck"), reason="needs ShellCheck")
@pytest.mark.parametrize("directory", ["agent", "deploy", "docs", "tests"])
def test_shell_scripts_pass_shellcheck(directory):
    scripts = [path.relative_to(CHECKOUT_DIR) for path in CHECKOUT_DIR.glob(f"{directory}/**/*.sh")]
    scripts = [path for path in scripts if "recorded" not in path.parts]
    options = ["--norc", "--external-sources", f"--exclude={','.join(ACCEPTED_FINDINGS)}"]
    command = ["shellcheck", *options, *scripts]
    result = subprocess.run(command, cwd=CHECKOUT_DIR, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
