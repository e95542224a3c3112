"""Lists the base of a version, which is all that a deploy in place cannot change."""

import re
from collections.abc import Mapping
from hashlib import sha256

from agent.version.install.description import NodeService, is_build_path
from agent.version.install.units import UNIT_DIR
from deploy.release.version_encryption import VERSION_FILE_NAME
from deploy.util.files import format_json

ORDINARY_LINE_PATTERN = re.compile(
    rb"^[ \t]*(#|(Description|Environment\w*|ExecStart|ExecStop|ExecReload|LoadCredential|Limit\w+"
    rb"|Memory\w+|Timeout\w+|Restart\w*|WorkingDirectory)[ \t]*=)(.*\\\n)*.*\n?",
    re.MULTILINE,
)


def format_version_base(
    service: NodeService, sources: Mapping[str, bytes], others: Mapping[str, bytes]
) -> bytes:
    """Return a digest for each setting and file outside the build, by its name for the operator."""
    table = service._replace(files={}, archives={}, parts={}, build_id="")._asdict()
    base = {f"[service] {key}": repr(value).encode() for key, value in table.items()}
    base |= {name: content for name, content in others.items() if name != VERSION_FILE_NAME}
    for path, name in (service.files | service.archives).items():
        if is_build_path(f"{path}/"):
            continue
        content = b"".join(sources[part] for part in service.parts.get(name, [name]))
        directory, _, unit = path.rpartition("/")
        is_own_service = directory == UNIT_DIR and unit.endswith(".service")
        if is_own_service and unit not in (service.keep_running or ()):
            content = ORDINARY_LINE_PATTERN.sub(b"", content)
        base[path] = content
    return format_json({name: sha256(base[name]).hexdigest() for name in sorted(base)}).encode()
