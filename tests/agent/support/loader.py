"""The bundled agent, as a module. Tests use it because nodes run exactly this one file."""

import linecache

from deploy.release.edit import build_agent

SOURCE = build_agent().decode()
LINES = SOURCE.splitlines(keepends=True)
linecache.cache["loader.py"] = len(SOURCE), None, LINES, "loader.py"  # For tracebacks.
exec(compile(SOURCE, "loader.py", "exec"))  # noqa: S102 - our own file
