#!/bin/sh
# Pulls the image on a node in advance, so that a failover does not have to wait for a download.
set -eu
. ./container.env
podman image exists "$IMAGE" || podman pull "$IMAGE"
