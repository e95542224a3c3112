# Runs the operator's checks in /etc/bootstrap/health.d once, in the order of their names, up to the first failure.
# health.service runs it as root, without arguments. The agent also runs a copy (agent/fitness/health_checks.py).
#
# The result file has two lines, which the agent publishes:
#
#     UPTIME FAILURES SUCCESSES UNHEALTHY    The counts are of consecutive rounds. UNHEALTHY is 1 or 0.
#     NAME failed (DETAIL)                   The most recent failure. Its wording is part of the format.
#
# A check might print a password, so its last line of output goes to health.said, which only root can read.
# shellcheck shell=dash
set -u
umask 022
cd /etc/bootstrap || exit 1
result_file=/run/bootstrap/health

# Usage: read_setting NAME DEFAULT
# Print the setting from loader.conf if it is a number from 1 to 999, or else the default.
read_setting() {
    # Drop comments and blanks first. In the C locale, the bytes of a no-break space are not graphic characters either.
    value=$(LC_ALL=C sed -n "s/[#;].*//;s/[^[:graph:]]//g;/^$1[=:][1-9][0-9]\{0,2\}\$/I{s/.*[=:]//p;q}" loader.conf 2> /dev/null)
    echo "${value:-$2}"
}

# Usage: run_check PATH
# Succeed if the check passes. Otherwise set `reason`, and save the check's last line of output.
run_check() {
    # The exit code bypasses the pipe on descriptor 3, and tail prints only at the end of its input. So the result has
    # the exit code on its first line, followed by the end of the output, however long that was.
    result=$(
        {
            {
                (exec timeout -k 1 "$timeout_seconds" "$1" 2>&1 3>&-)
                echo $? >&3
            } | tr -d '\0' | tail -c 9999
        } 3>&1 2> /dev/null
    )
    exit_code=${result%%[!0-9]*}
    if [ "$exit_code" = 0 ]; then
        return 0
    fi
    (
        umask 077
        printf '%s\n' "$result" | sed 1d | grep . | tail -n 1 | tr -cd ' -~\n' | cut -c 1-999 > "$result_file.said"
    )
    case $exit_code in
        124 | 137) reason="no end in $timeout_seconds s" ;; # timeout(1) has sent SIGTERM or SIGKILL.
        *) reason="exit code $exit_code" ;;
    esac
    reason="${1##*/} failed ($reason)"
    return 1
}

timeout_seconds=$(read_setting health_seconds 5)
has_failed=
for check in health.d/*; do
    # Skip the backups of editors and package managers. systemd's ConditionDirectoryNotEmpty= ignores them too.
    case $check in
        *~ | *.bak | *.old | *.new | *.swp | *.dpkg* | *.ucf* | *.rpm*) continue ;;
    esac
    if [ -f "$check" ] && [ -x "$check" ] && ! run_check "$check"; then
        has_failed=yes
        break
    fi
done

# Continue the counts of the previous round, if there was one.
failures=0
successes=0
unhealthy=0
previous_reason=
{
    read -r _ failures successes unhealthy && IFS= read -r previous_reason
} 2> /dev/null < "$result_file"

if [ -n "$has_failed" ]; then
    failures=$((failures + 1))
    successes=0
    if [ "$failures" -ge "$(read_setting unhealthy_after 3)" ]; then
        unhealthy=1
    fi
else
    failures=0
    successes=$((successes + 1))
    reason=$previous_reason
    if [ "$successes" -ge "$(read_setting healthy_after 2)" ]; then
        unhealthy=0
    fi
fi

read -r uptime _ < /proc/uptime
printf '%s %s %s %s\n%s\n' "$uptime" "$failures" "$successes" "$unhealthy" "$reason" > "$result_file.tmp" || exit
mv -f "$result_file.tmp" "$result_file"
