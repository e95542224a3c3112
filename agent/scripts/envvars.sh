# Tells apache2ctl where the cluster's own Apache keeps its PID file and its locks. apache2ctl sources this as root.
# shellcheck shell=dash
export APACHE_RUN_DIR=/run/apache2-bootstrap
export APACHE_LOCK_DIR=/run/lock/apache2-bootstrap
