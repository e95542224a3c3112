"""The command that finishes an interrupted installation of packages."""

# `--fix-broken` alone leaves a package that dpkg had not finished unpacking, and reports success.
PACKAGE_REPAIR_COMMAND = (
    "dpkg --configure -a; apt-get install --fix-broken --reinstall --yes"
    r' $(dpkg -l | grep -Po "^.(H.|.R) \K\S+")'
)
