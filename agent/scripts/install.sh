# Brings this node's agent up; install.service starts it again until it has succeeded. A run may die
# at any line: the next one does all of them again. Of what the journal shows, the last command
# is the one that failed.
# shellcheck shell=dash
set -eux
umask 022
cd /etc/bootstrap
[ ! -d first-boot ] || cp -p first-boot/* .  # a node that was made before has its own here
packages="apache2 logrotate openssh-client openssl python3-requests"
# Not just whether their programs are there: an installation that died leaves packages half set up.
# shellcheck disable=SC2086 - one word a package
if [ "$(dpkg-query --show --showformat='${db:Status-Status} ' $packages)" != \
    "installed installed installed installed installed " ]; then
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1  # it would restart this
    dpkg --configure -a || :  # it waits for no other installer, as the two below do
    apt-get -o DPkg::Lock::Timeout=120 update
    apt-get -o DPkg::Lock::Timeout=120 install -y $packages
fi
# An agent that is here and well stays: it asks the web site for a newer one itself.
passed="self-check passed"
if [ ! -e loader.py ] || [ "$(timeout 30 python3 -B loader.py --self-check)" != "$passed" ]; then
    # The web site is not to be trusted: an operator has signed which agent it is.
    python3 download.py agent @URL@ @OURS@ loader.tmp.py
    [ "$(timeout 30 python3 -B loader.tmp.py --self-check)" = "$passed" ]
    mv loader.tmp.py loader.py
fi
python3 -B loader.py install
