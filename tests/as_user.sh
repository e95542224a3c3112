#!/bin/sh
# Run the quick tests as an ordinary user, who exists only in this script's namespaces.
#
#   sh tests/as_user.sh [OPTION...]    the options are for pytest
#
# The user has an SSH key, a cluster, a proxy, another time zone, and a space in the checkout's path.
# The script needs root, and the packages that `sh tests/run.sh` has installed in .venv.
set -eu
CDPATH="" cd -- "$(dirname "$0")/.."
. deploy/setup.sh
become_root tests/as_user.sh "$@"
if [ "$(id -u)" != 0 ]; then
    echo "Only root can create the test's user, so the tests run as you."
    exec env PYTEST_ADDOPTS="$*" sh tests/run.sh
fi
if [ "${1-}" != --isolated ]; then
    exec sh tests/own_machine.sh sh tests/as_user.sh --isolated "$@"
fi
shift
user_id=54321
home=/dev/shm/home
checkout="$home/my projects/cluster"

run_as_user() {
    setpriv --reuid=$user_id --regid=$user_id --clear-groups env -i \
        PATH=/usr/bin:/bin HOME=$home TMPDIR=/dev/shm TZ=Europe/Berlin \
        http_proxy=http://127.0.0.1:9 https_proxy=http://127.0.0.1:9 "$@"
}

cp /etc/passwd /dev/shm/passwd
echo "ordinary-user:x:$user_id:$user_id::$home:/bin/sh" >>/dev/shm/passwd
mount --bind /dev/shm/passwd /etc/passwd

mkdir -p "$checkout" $home/.ssh $home/.cache/azure-active-passive-cluster
cp -a . "$checkout"
# The copy of .venv must import the copy of the project.
for file in "$checkout"/.venv/lib/*/site-packages/*azure_active_passive_cluster.pth; do
    if grep -qxF "$(pwd -P)" "$file"; then
        echo "$checkout" >"$file"
    fi
done
cp -a "$HOME/.cache/azure-active-passive-cluster/mypy" $home/.cache/azure-active-passive-cluster
chown -hR $user_id:$user_id $home

cd "$checkout"
run_as_user ssh-keygen -q -t ed25519 -N "" -f $home/.ssh/id_ed25519
run_as_user "$python" -m deploy publish --to $home/site >/dev/null
echo "unfinished =" >cluster.toml # Any test that reads this file fails.
run_as_user PYTEST_ADDOPTS="$*" sh tests/run.sh
