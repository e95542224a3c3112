"""Has systemd hold the cluster's port (port.service), by a socket that does not listen."""

import os
import socket
import sys

TCP_REPAIR = 19  # of linux/tcp.h


def bind_port(port: int) -> socket.socket:
    """A socket at this port, also if Apache has it already. Raises `OSError`."""
    family = socket.AF_INET6 if os.path.exists("/proc/net/if_inet6") else socket.AF_INET  # noqa: PTH110
    held = socket.socket(family)
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    try:
        held.bind(("", port))
    except OSError:  # Apache's connections are www-data's, and this alone binds beside them
        held.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        held.bind(("", port))
        held.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 0)
    return held


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.connect(os.environ["NOTIFY_SOCKET"])
        held = bind_port(int(sys.argv[1]))
        socket.send_fds(systemd, [b"FDSTORE=1\nFDPOLL=0"], [held.fileno()])
