"""Run a query about other processes, which the agent's sandbox would hide, as a unit of its own."""

from pathlib import Path

from agent.util.systemctl import run_systemd_command


def capture_outside_sandbox(unit: str, description: str, output_path: Path, *argv: str) -> str:
    """Return a program's output. Raises `OSError` if systemd is busy or the program fails."""
    run_systemd_command(
        "systemd-run",
        "--quiet",
        "--collect",
        "--service-type=oneshot",  # This makes the command wait for the unit's end.
        f"--unit={unit}",
        f"--description=Cluster: {description}",
        "--property=TimeoutStartSec=30",
        "--property=UMask=0077",
        f"--property=StandardOutput=truncate:{output_path}",
        # These two keep each start and stop out of the journal.
        "--property=SyslogLevel=notice",
        "--property=LogLevelMax=notice",
        *argv,
    )
    return output_path.read_text(encoding="utf-8", errors="replace")
