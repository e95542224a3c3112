# Installs Apache and the agent. install.service (until it succeeds) and join.sh run it as root, without arguments.
# It is safe to interrupt and repeat. After a failure, the last command in the log is the one that failed.
# shellcheck shell=dash disable=SC2086
set -eux
umask 022
cd /etc/bootstrap
cp -p first-boot/* .
packages="apache2 logrotate openssh-client openssl python3-requests"
# Ask dpkg, because an interrupted installation leaves packages half configured.
if [ "$(dpkg-query --show --showformat='${db:Status-Status} ' $packages)" != \
    "installed installed installed installed installed " ]; then
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 # needrestart would restart this unit.
    dpkg --configure -a || : # Unlike apt-get, dpkg cannot wait for the lock.
    apt-get -o DPkg::Lock::Timeout=120 update
    apt-get -o DPkg::Lock::Timeout=120 install -y $packages
fi
# Keep an agent that works: it updates itself.
passed="self-check passed" # Every version of the agent prints exactly this text.
if [ ! -e loader.py ] || [ "$(timeout 30 python3 -B loader.py --self-check)" != "$passed" ]; then
    # The web site is not trusted: download.py verifies the operator's signature.
    python3 download.py agent @URL@ @OURS@ loader.tmp.py
    [ "$(timeout 30 python3 -B loader.tmp.py --self-check)" = "$passed" ]
    mv loader.tmp.py loader.py
fi
python3 -B loader.py install
