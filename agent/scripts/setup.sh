# Sets up the operator's application: runs its setup script until that succeeds, with growing delays between attempts.
# setup.service runs it as root, without arguments. To see its output, run `journalctl -u setup.service`.
#
# Files that did not fit into the first-boot document are downloaded from the web site. So are the files of later
# versions, which a release names (agent/features/application_update.py). All must match their listed SHA-256.
#
# Files in /etc/bootstrap:
#
#     setup.sha256     The digest and name of each file of the application. The first one is the setup script.
#     setup.version    The version, if it comes from a release. Its files are then encrypted on the web site.
#     setup.before     The file lists of earlier versions, back to the last one that was set up successfully.
#     setup/           The application's files.
#     setup.run/       A copy of them, in which the setup script runs.
#     setup.tries      Exists during an attempt. The agent does not switch to another version meanwhile.
#     setup.done       Exists once an attempt has succeeded.
#     setup.failed     Why the last attempt failed. The agent publishes this.
#     setup.said       The last line of output. Only root can read it, because it might contain a password.
# shellcheck shell=dash
set -u
umask 022
cd /etc/bootstrap || exit 1
read -r _ setup_script < setup.sha256

# Usage: has_digest SHA256 PATH
has_digest() {
    echo "$1  $2" | sha256sum --check --status --strict
}

# Usage: decrypt_download SHA256 NAME
# During a key rotation the node has two cluster keys, so try each until the digest matches.
decrypt_download() {
    mv "setup/.$2" setup.secret
    # shellcheck disable=SC2013 # A key is one word.
    for key in $(cut -c -64 cluster.key.next cluster.key 2> /dev/null); do
        KEY=$key openssl enc -d -aes-256-cbc -pbkdf2 -iter 100000 -pass env:KEY \
            -in setup.secret -out "setup/.$2" 2> /dev/null
        if has_digest "$1" "setup/.$2" 2> /dev/null; then
            break
        fi
    done
    rm setup.secret
}

# Usage: fetch_file SHA256 NAME
# Download the file under a hidden name, verify it, and move it into place.
fetch_file() {
    site_dir=setup/$1
    if [ -e setup.version ]; then
        site_dir=application/$(cat setup.version)
    fi
    timeout 300 python3 download.py file @URL@"/$site_dir/$2" "setup/.$2" || return
    if [ -e setup.version ]; then
        decrypt_download "$1" "$2"
    fi
    if ! has_digest "$1" "setup/.$2"; then
        echo "$2 is not what the first-boot document or the release says"
        return 1
    fi
    # As in the first-boot document, only programs are executable: systemd warns about executable unit files.
    case $(head -c 4 "setup/.$2" | tr -d '\000') in
        '#!'* | ?ELF) chmod 755 "setup/.$2" ;;
        *) chmod 644 "setup/.$2" ;;
    esac
    mv -f "setup/.$2" "setup/$2"
}

# Print the names of the files that earlier versions shipped and this version does not. Names begin in column 67.
list_obsolete_files() {
    if [ -e setup.before ]; then
        cut -c 67- setup.before | grep -vxF "$(cut -c 67- setup.sha256)"
    fi
}

# Remove obsolete units from active.target. This waits until the new version is set up, because generator.sh guards a
# unit only as long as it is linked there.
disable_obsolete_units() {
    list_obsolete_files | while read -r name; do
        # Keep a unit that this version mentions: it may enable a file that an earlier version installed.
        if ! grep -rqF -- "$name" setup.run; then
            find ../systemd/system/active.target.wants -lname "*/$name" ! -name active-disk.service -delete
        fi
    done
    if [ -e setup.before ]; then
        systemctl daemon-reload
    fi
    rm -f setup.before
}

# Fetch the missing files and run the setup script once.
attempt_setup() {
    # The script may change its files, so each attempt gets a fresh copy.
    rm -rf setup.run || return
    mkdir -p setup setup.run || return
    list_obsolete_files | while read -r name; do
        rm -f "setup/$name"
    done
    while read -r digest name; do
        if ! has_digest "$digest" "setup/$name" 2> /dev/null; then
            fetch_file "$digest" "$name" || {
                echo "fetching $name failed (exit code $?)" > setup.failed
                return 1
            }
        fi
        cp -p "setup/$name" setup.run || return
    done < setup.sha256
    # This version has secrets, or an earlier one had. After a failure, the program writes setup.failed itself.
    if [ -e setup/active-passive.secrets ] || [ -e secrets.names ]; then
        python3 -B install_secrets.py || return
    fi
    # A reboot during an earlier attempt may have left a package half configured. apt then refuses to install others.
    DEBIAN_FRONTEND=noninteractive dpkg --configure -a || :
    (cd setup.run && "./$setup_script") || {
        echo "$setup_script failed (exit code $?)" > setup.failed
        return 1
    }
}

# Copy standard input to standard output, and save its last line in setup.said.
save_last_line() {
    last_line=
    while IFS= read -r line || [ -n "$line" ]; do
        printf '%s\n' "$line"
        last_line=$line
    done
    (umask 077 && printf '%s\n' "$last_line" > setup.said)
}

delay_seconds=5
until [ -e setup.done ]; do
    : > setup.tries
    # Everything that the attempt wrote must be on the disk before setup.done is.
    if attempt_setup 2>&1 && disable_obsolete_units && sync -f .; then
        : > setup.done
    fi | save_last_line
    rm -f setup.tries
    if [ -e setup.done ]; then
        break
    fi
    echo "$setup_script has not succeeded: again in $delay_seconds s"
    sleep "$delay_seconds"
    delay_seconds=$((delay_seconds * 2))
    if [ "$delay_seconds" -gt 600 ]; then
        delay_seconds=600
    fi
done
rm -f setup.failed setup.said
