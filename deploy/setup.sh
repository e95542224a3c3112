# Provides the functions that prepare a checkout: they install Debian packages and create the Python environment .venv.
# deploy/try.sh and tests/run.sh source this file in the checkout's top directory, as root or as an ordinary user.
#
# Whatever is already installed is left alone. After a run with sudo, the checkout's owner can still delete every file.

# shellcheck shell=dash
export PYTHONDONTWRITEBYTECODE=1
umask 022                                           # Other users need the files that are created here.
export PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin" # apt needs these directories, and `su` leaves them out.
python=.venv/bin/python
print_python_if_new='import os, sys; sys.version_info < (3, 15) and sys.exit(1); print(os.path.realpath(sys.executable))'

# Usage: set_up lab|test|test-all [DEBIAN_PACKAGE...]
# Create .venv for the given purpose. As root, install the packages first.
set_up() {
    purpose=$1
    shift
    find_python >/dev/null
    trap give_back EXIT
    # dash runs the EXIT trap after a signal only if that signal is trapped too.
    trap 'exit 130' INT
    trap 'exit 143' TERM HUP
    if [ "$(id -u)" = 0 ]; then
        restore_proxy_variables
        install_packages "$@"
    fi
    make_environment "$purpose"
    # No later command writes bytecode, so without this each one would compile all modules again.
    "$python" -m compileall -q agent deploy
}

# Print the path of a Python that is new enough, or exit. sudo drops the user's PATH, where that Python may be.
find_python() {
    users_path=$(read_variable_of_sudo PATH)
    for name in "$python" python3 python3.15; do
        if PATH=${users_path:+$users_path:}$PATH "$name" -c "$print_python_if_new" 2>/dev/null; then
            return
        fi
    done
    echo "Python 3.15 or newer is required, as python3 or python3.15 in PATH. If your distribution lacks it," \
        "install it with uv or pyenv, for example with: uv python install 3.15" >&2
    exit 2
}

# Usage: become_root SCRIPT [ARGUMENT...]
# Replace this process with the script, run by sudo. Return if the user is root already or cannot use sudo.
become_root() {
    if [ "$(id -u)" != 0 ] && command -v sudo >/dev/null && can_use_sudo; then
        exec sudo sh "$@"
    fi
}

# Succeed if sudo accepts this user. Let it ask for a password only if there is a terminal.
can_use_sudo() {
    if sudo -n true 2>/dev/null || { true </dev/tty; } 2>/dev/null; then
        sudo true
    else
        return 1
    fi
}

# Usage: read_variable_of_sudo NAME
# If sudo has started this script, print the value from before. deploy/lab/proxy.py says why it is read this way.
read_variable_of_sudo() {
    [ "$(cat "/proc/$PPID/comm" 2>/dev/null)" = sudo ] || return 0
    sed -zn "s/^$1=//p" "/proc/$PPID/environ" 2>/dev/null | tr -d '\0'
}

# Export the proxy variables that sudo has removed.
restore_proxy_variables() {
    for name in http_proxy https_proxy no_proxy NO_PROXY; do
        value=$(read_variable_of_sudo "$name")
        if [ "$value" ] && ! printenv "$name" >/dev/null; then
            export "$name=$value"
        fi
    done
}

# Usage: install_packages DEBIAN_PACKAGE...
install_packages() {
    missing=
    for package in "$@"; do
        if ! dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>&1 | grep -q '^installed'; then
            missing="$missing $package"
        fi
    done
    if [ -n "$missing" ]; then
        echo "Installing missing packages:$missing"
        export DEBIAN_FRONTEND=noninteractive
        if ! apt-get -qq -o DPkg::Lock::Timeout=120 update; then
            echo "Not all APT repositories could be read. The others may have these packages." >&2
        fi
        # shellcheck disable=SC2086 # Each package is one word.
        apt-get -qq -o DPkg::Lock::Timeout=120 install -y --no-install-recommends $missing
    fi
}

# Usage: make_environment lab|test|test-all
# Install the checkout into .venv, unless that was already done with the same setup.sh and pyproject.toml.
make_environment() {
    checksum_file=.venv/made-for-$1
    checksum=$(cat deploy/setup.sh pyproject.toml | cksum)
    if [ "$(cat "$checksum_file" 2>/dev/null)" = "$checksum" ]; then
        return
    fi
    echo "Creating the Python virtual environment in .venv"
    if ! { "$python" -c "$print_python_if_new" && "$python" -m pip --version; } >/dev/null 2>&1; then
        base_python=$(find_python)
        "$base_python" -m venv --clear .venv
    fi
    # Python runs this line at every start, so a later `sudo .venv/bin/python -m deploy` leaves no root-owned bytecode.
    # The owner's own commands do write it, and then start more than a second sooner.
    site_packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    echo 'import os, sys; sys.dont_write_bytecode |= os.geteuid() != os.stat(sys.prefix).st_uid' \
        >"$site_packages/no-byte-code.pth"
    case $1 in
        lab) requirement=. ;;
        *) requirement=".[$1]" ;; # `test` and `test-all` are extras in pyproject.toml.
    esac
    "$python" -m pip --quiet --disable-pip-version-check --no-input install --editable "$requirement"
    echo "$checksum" >"$checksum_file"
}

# Make the checkout's owner the owner of the files that root has created in it.
give_back() {
    if [ "$(id -u)" = 0 ]; then
        for created in .venv build ./*.egg-info $(find agent deploy tests -name __pycache__); do
            if [ -e "$created" ]; then
                chown -R --no-dereference "$(stat -c %u:%g .)" "$created"
            fi
        done
    fi
}
