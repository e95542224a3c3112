# Sets the application up: runs the first file of setup.sha256 until it has succeeded, with growing
# pauses. Its output is the journal's (`journalctl -u setup.service`), and setup.done says that it has
# succeeded. What failed is in setup.failed, and public; the last line printed (a password?) in setup.said,
# for root. What the first-boot document had no room for comes from the web site: which content it is,
# the document says. So does a later version, which a release names (agent/features/application_update.py).
# shellcheck shell=dash
set -u
umask 022
cd /etc/bootstrap || exit 1
read -r _ first < setup.sha256

is_whole() {
    echo "$1  $2" | sha256sum --check --status --strict
}

# With each of the cluster's keys that this node has.
decrypt() {
    mv "setup/.$2" setup.secret
    for key in $(cut -c -64 cluster.key.next cluster.key 2> /dev/null); do
        KEY=$key openssl enc -d -aes-256-cbc -pbkdf2 -iter 100000 -pass env:KEY -in setup.secret -out "setup/.$2" 2> /dev/null
        ! is_whole "$1" "setup/.$2" 2> /dev/null || break
    done
    rm setup.secret
}

fetch() {
    from=setup/$1
    [ ! -e setup.version ] || from=application/$(cat setup.version) # a release's, and encrypted
    timeout 300 python3 download.py file @URL@"/$from/$2" "setup/.$2" || return
    [ ! -e setup.version ] || decrypt "$1" "$2"
    is_whole "$1" "setup/.$2" || { echo "$2 is not what the first-boot document or the release says"; return 1; }
    case $(head -c 4 "setup/.$2" | tr -d '\000') in # as in the document: systemd warns of units that may run
        '#!'* | ?ELF) chmod 755 "setup/.$2" ;;
        *) chmod 644 "setup/.$2" ;;
    esac
    mv -f "setup/.$2" "setup/$2"
}

# Files that versions since the last success had brought, by their lists, and this one does not.
outdated() {
    [ ! -e setup.before ] || cut -c 67- setup.before | grep -vxF "$(cut -c 67- setup.sha256)"
}

# Their units leave the service, once this version has succeeded: as long as they are linked, generator.sh guards them.
unlink_outdated() {
    outdated | while read -r name; do
        # A version may enable what an earlier one has left there.
        grep -rqF -- "$name" setup.run || find ../systemd/system/active.target.wants -lname "*/$name" ! -name active-disk.service -delete
    done
    [ ! -e setup.before ] || systemctl daemon-reload
    rm -f setup.before
}

once() {
    # In a copy: a try may change them, and the next one is to find them as they came.
    rm -rf setup.run && mkdir -p setup setup.run || return
    outdated | while read -r name; do rm -f "setup/$name"; done
    while read -r digest name; do
        is_whole "$digest" "setup/$name" 2> /dev/null || fetch "$digest" "$name" || {
            echo "fetching $name failed (exit code $?)" > setup.failed
            return 1
        }
        cp -p "setup/$name" setup.run || return
    done < setup.sha256
    # A try that a reboot cut off may have left half a package, and then apt installs no other one.
    DEBIAN_FRONTEND=noninteractive dpkg --configure -a || :
    (cd setup.run && "./$first") && return
    echo "$first failed (exit code $?)" > setup.failed
    return 1
}

keep_last() {
    last=
    while IFS= read -r line || [ -n "$line" ]; do
        printf '%s\n' "$line"
        last=$line
    done
    (umask 077 && printf '%s\n' "$last" > setup.said)
}

pause=5
until [ -e setup.done ]; do
    : > setup.tries # meanwhile the agent brings no other version
    { once 2>&1 && unlink_outdated && sync -f . && : > setup.done; } | keep_last
    rm -f setup.tries
    [ -e setup.done ] && break
    echo "$first has not succeeded: again in $pause s"
    sleep "$pause"
    pause=$((pause * 2))
    [ "$pause" -le 600 ] || pause=600
done
rm -f setup.failed setup.said
