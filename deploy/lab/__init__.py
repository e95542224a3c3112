"""The lab: a whole cluster on one Linux host, built from network namespaces and containers.

The lab uses addresses from the documentation ranges (RFC 5737), and the addresses of Azure's own
services (169.254.169.254 and 168.63.129.16). The host routes only the few addresses that the lab
needs. If one of them is already in use, change it below, or in nodes_info.json for a node.
"""

from pathlib import Path

from deploy import LAB_CLUSTER_NAME as LAB_CLUSTER_NAME
from deploy import LAB_STATE_DIR as LAB_STATE_DIR
from deploy import PROJECT_NAME
from deploy.util.checkout import SAMPLE_BOOTSTRAP_URL, SAMPLE_NETWORK, SAMPLE_WEB_SITE_IP

LAB_CACHE_DIR = Path(f"/var/cache/{PROJECT_NAME}")
"""Holds the root file systems, which are built once. `lab down` keeps it."""

PUBLIC_NETWORK = SAMPLE_NETWORK
"""The network of the nodes' public addresses."""
NAT_GATEWAY_IP = "198.51.100.254"
"""The source address of outbound traffic from nodes that have no public address."""
OPERATOR_IP = "203.0.113.254"
"""The host's address in the lab. The firewall rules treat it as the operator's address."""
FABRIC_IP = "203.0.113.1"
"""The address of the router that stands in for Azure's network, as seen from the host."""
WEB_SITE_IP = SAMPLE_WEB_SITE_IP
PROXY_ADDRESS = f"{WEB_SITE_IP}:3128"
BOOTSTRAP_URL = SAMPLE_BOOTSTRAP_URL
LOAD_BALANCER_IP = "203.0.113.20"
COLLECTOR_IP = "203.0.113.30"
"""The address of the server that records the demo service's writes."""
METADATA_IP = "169.254.169.254"
PROBE_SOURCE_IP = "168.63.129.16"
