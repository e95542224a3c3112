"""Make this machine the cloud: the plan applied to network namespaces and booted nodes.

Its addresses are of documentation ranges (RFC 5737), and those that Azure's own services have
(169.254.169.254, 168.63.129.16). The lab takes from this machine just those few that it uses; one
that is in use here already can be replaced below, or for a node in nodes_info.json.
"""

from pathlib import Path

from deploy import PROJECT_NAME

LAB_CLUSTER_NAME = "lab"
"""The cluster's name in its releases."""

LAB_STATE_DIR = Path(f"/run/{PROJECT_NAME}/lab")
"""All that a running lab keeps on disk; `lab down` removes it."""

LAB_CACHE_DIR = Path(f"/var/cache/{PROJECT_NAME}")
"""The root file systems, built once; `lab down` leaves them."""

PUBLIC_NETWORK = "198.51.100.0/24"
"""Has the nodes' public addresses."""
NAT_GATEWAY_IP = "198.51.100.254"
"""Where nodes without public addresses seem to come from."""
OPERATOR_IP = "203.0.113.254"
"""This machine's own address in the lab: the plan's firewall knows it as the operator's."""
FABRIC_IP = "203.0.113.1"
WEB_SITE_IP = "203.0.113.10"
PROXY_ADDRESS = f"{WEB_SITE_IP}:3128"
BOOTSTRAP_URL = f"http://{WEB_SITE_IP}/bootstrap"
LOAD_BALANCER_IP = "203.0.113.20"
COLLECTOR_IP = "203.0.113.30"
"""Takes what the demonstration writes."""
METADATA_IP = "169.254.169.254"
PROBE_SOURCE_IP = "168.63.129.16"
