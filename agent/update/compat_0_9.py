"""Keeps the paths that installed the application up to 0.9.0, and forwards them to setup.py."""

FORWARDING_SETUP_SCRIPTS = {
    "/etc/bootstrap/setup.sh": """\
# The setup.service of version 0.9.0 starts this script, until systemd has loaded the new unit.
exec /usr/bin/python3 /etc/bootstrap/setup.py
""",
    "/etc/bootstrap/install_secrets.py": """\
# An update does not interrupt the setup.sh of version 0.9.0, which calls this in each attempt.
import os, sys
os.execl(sys.executable, sys.executable, "/etc/bootstrap/setup.py", "secrets")
""",
}
