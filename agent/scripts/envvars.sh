# Where the cluster's own Apache has its process id and its locks; apache2ctl reads this.
# shellcheck shell=dash
export APACHE_RUN_DIR=/run/apache2-bootstrap
export APACHE_LOCK_DIR=/run/lock/apache2-bootstrap
