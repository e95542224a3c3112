# Leaves the cluster's port to root, here and at the peers; guard.timer starts it each minute.
# shellcheck shell=dash disable=SC2086 # one word an address
set -eu
cd /etc/bootstrap
# Not held: a release has just brought port.service, or an undo took it away for a while.
[ "$(systemctl show --value -p NFileDescriptorStore port.service)" = 1 ] || systemctl restart port.service || :
# A few hundred requests that an ordinary user of one node begins and does not end would silence another one's web server.
# So the routing policy, which knows who asks (ip-rule(8)), lets only root connect there. Not by the port alone: the
# application may need the same one elsewhere.
table=70080 # greater than any port, and than what others count from 1
release=$(find releases -name release.json 2> /dev/null | sort -V | tail -n 1)
nodes=$(grep -oE '"(private|public)_ip": "[0-9.]+"' "${release:-nodes_info.json}" | cut -d '"' -f 4 | sort)
if [ "$(ip route show table $table 2> /dev/null | cut -d ' ' -f 2 | sort)" != "$nodes" ]; then
    ip route flush table $table 2> /dev/null || :
    printf "route add prohibit %s table $table\n" $nodes | ip -batch -
fi
[ "$(ip rule show table $table)" ] ||
    ip rule add priority 100 ipproto tcp dport @PORT@ uidrange 1-4294967294 table $table
