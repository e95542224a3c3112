#!/bin/sh
# Creates the SFTP accounts on a node. The cluster gives each system account the same ID on all nodes.
set -eu
id partner || useradd --system --password '*' --no-create-home --shell /usr/sbin/nologin partner
