"""Extract the example files from the pages about services, as a reader would copy them."""

import os
import re
import subprocess
from pathlib import Path

from tests.support.systemd_analyze import skip_without_systemd_analyze

DOCUMENTS = Path(__file__).parents[3] / "docs"
SERVICE_PAGES = ("service.md", "servers.md", "disk.md", "setup-scripts.md", "operate.md")
CODE_BLOCK = re.compile(r"^```(?:ini|python|sh|sql|toml)\n(.*?)^```", re.MULTILINE | re.DOTALL)
EXAMPLE_LINK = re.compile(r"\]\((applications/[\w/-]+\.(?:service|sh))\)")
FILE_NAME_COMMENT = re.compile(r"(?:#!.*\n)?(?:#|--) ([\w-]+\.\w+)\b")


def list_examples() -> dict[str, str]:
    """Return the content of each example file by its name.

    An example is a linked unit or script, or a code block whose first comment is a file name.
    """
    text = "".join((DOCUMENTS / page).read_text(encoding="utf-8") for page in SERVICE_PAGES)
    examples = {}
    for block in CODE_BLOCK.findall(text):
        if comment := FILE_NAME_COMMENT.match(block):
            examples[comment[1]] = block
    for link in EXAMPLE_LINK.findall(text):
        path = DOCUMENTS / link
        examples[path.name] = path.read_text(encoding="utf-8")
    return examples


def extract_units() -> dict[str, str]:
    """Return the content of each example that is a systemd service, by its name."""
    return {name: text for name, text in list_examples().items() if name.endswith(".service")}


def find_unit_errors(name: str, directory: Path, *other_directories: Path) -> tuple[int, list[str]]:
    """Run `systemd-analyze verify`, and return its exit code and its messages about the unit."""
    skip_without_systemd_analyze()
    unit_path = "".join(f"{path}:" for path in (directory, *other_directories))
    env = os.environ | {"SYSTEMD_UNIT_PATH": unit_path, "LC_ALL": "C"}
    command = ["systemd-analyze", "verify", "--man=no", str(directory / name)]
    result = subprocess.run(command, check=False, capture_output=True, text=True, env=env)
    messages = [line for line in result.stderr.splitlines() if name.partition(".")[0] in line]
    return result.returncode, messages
