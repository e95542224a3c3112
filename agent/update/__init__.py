"""Downloads releases, installs them on a node, rolls back failed ones, and uninstalls."""
