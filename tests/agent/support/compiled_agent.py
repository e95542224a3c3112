"""Bundle and compile the agent, and hand the result to the process from which runs are forked.

That process stays small if it need not import the bundler, and every fork of it is then cheaper.
"""

import functools
import linecache
import marshal
import multiprocessing.forkserver
import os
import tempfile
from pathlib import Path

HANDOVER_VARIABLE = "COMPILED_AGENT_PATH"


@functools.cache
def compile_agent():
    """Return the source and the code of the bundled agent."""
    if path := os.environ.pop(HANDOVER_VARIABLE, ""):
        source, code = marshal.loads(Path(path).read_bytes())  # noqa: S302 - our own file
    else:
        from deploy.release.edit import build_agent  # noqa: PLC0415 - see above

        source = build_agent().decode()
        code = compile(source, "loader.py", "exec")
    lines = source.splitlines(keepends=True)
    linecache.cache["loader.py"] = len(source), None, lines, "loader.py"  # For tracebacks.
    return source, code


@functools.cache
def start_fork_server():
    """Start the fork server, and return the file that it reads. The cache keeps the file open."""
    file = tempfile.NamedTemporaryFile(prefix="agent")  # noqa: SIM115 - it is removed at exit
    Path(file.name).write_bytes(marshal.dumps(compile_agent()))
    os.environ[HANDOVER_VARIABLE] = file.name
    try:
        multiprocessing.forkserver.ensure_running()
    finally:
        del os.environ[HANDOVER_VARIABLE]
    return file
