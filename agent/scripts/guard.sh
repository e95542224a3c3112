# Reserves the cluster's port for root: no other user may listen on it here, or connect to it on any node.
# guard.service runs it as root every minute, without arguments. Only clusters with their own port have it.
# shellcheck shell=dash
set -eu
cd /etc/bootstrap

# systemd holds the socket of port.service in its file descriptor store. The store is empty if a release has just added
# that unit, or if a rollback removed it for a while.
if [ "$(systemctl show --value -p NFileDescriptorStore port.service)" != 1 ]; then
    systemctl restart port.service || :
fi

# An ordinary user of one node could block another node's web server with a few hundred unfinished requests. Routing
# rules can match the user ID (ip-rule(8)), so a rule sends such connections to a table of `prohibit` routes. That table
# lists only the nodes, because the service may need the same port on other hosts.
table=70080 # This is above every port number and the small numbers that other software gives its tables.
list_addresses='
import json, re, sys
content = json.load(open(sys.argv[1], "rb"))
nodes = content["nodes"] if sys.argv[1].endswith("/release.json") else content
for node in nodes.values():
    for address in node["private_ip"], node["public_ip"]:
        if re.fullmatch("[0-9.]+", address):
            print(address)
'
latest_release=$(find releases -name release.json 2> /dev/null | sort -V | tail -n 1)
addresses=$(python3 -I -S -c "$list_addresses" "${latest_release:-nodes_info.json}")
addresses=$(echo "$addresses" | sort -u)
if [ "$(ip route show table $table 2> /dev/null | cut -d ' ' -f 2 | sort)" != "$addresses" ]; then
    ip route flush table $table 2> /dev/null || :
    # shellcheck disable=SC2086 # Each address is one word.
    printf "route add prohibit %s table $table\n" $addresses | ip -batch -
fi
if [ -z "$(ip rule show table $table)" ]; then
    ip rule add priority 100 ipproto tcp dport @PORT@ uidrange 1-4294967294 table $table
fi
