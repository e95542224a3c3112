"""The agent as nodes run it: all of its modules in one, made of the file that a release brings."""

import linecache

from deploy.release.edit import build_agent

SOURCE = build_agent().decode()
LINES = SOURCE.splitlines(keepends=True)
linecache.cache["loader.py"] = len(SOURCE), None, LINES, "loader.py"  # for tracebacks
exec(compile(SOURCE, "loader.py", "exec"))  # noqa: S102 - our own file
