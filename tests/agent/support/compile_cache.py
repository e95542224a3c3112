"""Compile each module of the packed programs once for all processes that a test worker starts.

A packed program compiles its modules whenever it starts, which can be half of a run's time.
A copy of this file also serves as the `sitecustomize` of a node's Python, which may be 3.10.
"""

import builtins
import contextlib
import functools
import hashlib
import marshal
import os
import sys
from pathlib import Path


@functools.cache
def create_cache():
    """Return a `TemporaryDirectory`. A Python that has it in PYTHONPATH uses it as its cache."""
    import tempfile  # noqa: PLC0415 - each start of a node's program would pay for it

    directory = tempfile.TemporaryDirectory(prefix="compiled-")
    Path(directory.name, "sitecustomize.py").write_bytes(Path(__file__).read_bytes())
    return directory


def use_cache(directory):
    """Make `compile` in this process keep the agent's modules in a directory."""
    real_compile = builtins.compile

    def compile_once(source, filename, *arguments, **options):
        if arguments != ("exec",) or options or not str(filename).startswith("agent/"):
            return real_compile(source, filename, *arguments, **options)
        key = f"{sys.version} {filename} {source}"
        cached = Path(directory, hashlib.sha256(key.encode()).hexdigest())
        with contextlib.suppress(FileNotFoundError):
            return marshal.loads(cached.read_bytes())  # noqa: S302 - our own file
        code = real_compile(source, filename, "exec")
        staged = cached.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError):  # Some tests simulate a full disk.
            staged.write_bytes(marshal.dumps(code))
            staged.replace(cached)
        return code

    builtins.compile = compile_once


if __name__ == "sitecustomize":
    use_cache(Path(__file__).parent)
