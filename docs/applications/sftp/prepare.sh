#!/bin/sh
# Creates the accounts' directories and the host keys on the shared disk. Runs before each start of the SFTP server.
set -eu
mkdir -p /srv/sftp/keys /srv/sftp/accounts/partner
install -d -o partner -g partner /srv/sftp/accounts/partner/files
# Make all writes synchronous, so that a confirmed upload survives a crash even if the client never calls fsync.
# The file system in the local lab does not support these attributes, so ignore the error in a container.
chattr +SD /srv/sftp/accounts/partner/files || systemd-detect-virt --quiet --container
cd /srv/sftp/keys
touch partner # Create the key file here, so that sshd can read it whatever the administrator's umask is.
host_key() {
    [ ! -e "$1" ] || return 0
    rm -f new new.pub
    ssh-keygen -q -t "$2" -N '' -C '' -f new
    sync
    mv new.pub "$1.pub"
    mv new "$1"
    sync
}
host_key host ed25519
host_key host.ecdsa ecdsa         # Some clients do not support Ed25519.
host_key host.rsa rsa
