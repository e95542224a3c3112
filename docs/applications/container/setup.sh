#!/bin/sh
# Pulls the image on a node in advance, so that a failover does not have to wait for a download.
set -eu
# The package may enable this timer, which would also run on passive nodes.
systemctl disable --now podman-auto-update.timer
. ./container.env
podman image exists "$IMAGE" || podman pull "$IMAGE"
