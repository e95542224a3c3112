"""Cleans up after the install_secrets.py of version 0.9.0."""

from agent.setup.state import SetupPaths


def remove_temporary_file_of_agent_0_9(paths: SetupPaths, name: str) -> None:
    """Delete the copy of a secret that an interrupted write of that program has left."""
    (paths.credential_dir / f".{name}.cluster-tmp").unlink(missing_ok=True)
