# One round of the checks in health.d, in the order of their names: the first one that fails counts.
# /run/bootstrap/health tells the agent: boot clock at the end, failures and successes in a row, 1 for
# unhealthy; then why. That is public: what was printed (a password?) is in health.said, for root.
# shellcheck shell=dash
set -u
umask 022
cd /etc/bootstrap || exit 1
told=/run/bootstrap/health

setting() {
    number=$(sed -n "s/^\s*$1\s*[=:]\s*\([1-9][0-9]\{0,2\}\)\s*\$/\1/I;T;p;q" loader.conf 2> /dev/null)
    echo "${number:-$2}"
}

fails() {
    # The exit code, then the end of what was printed, which may be without one.
    said=$({ { (exec timeout -k 1 "$limit" "$1" 2>&1 3>&-); echo $? >&3; } | tr -d '\0' | tail -c 9999; } 3>&1 2> /dev/null)
    code=${said%%[!0-9]*}
    [ "$code" != 0 ] || return 1
    (umask 077; printf '%s\n' "$said" | sed 1d | grep . | tail -n 1 | tr -cd ' -~\n' | cut -c 1-999 > "$told.said")
    why="exit code $code"
    case $code in 124 | 137) why="no end in $limit s" ;; esac
    why="${1##*/} failed ($why)"
}

limit=$(setting health_seconds 5) failed=
for check in health.d/*; do
    # Set aside: systemd's conditions do not count these either.
    case $check in *~ | *.bak | *.old | *.new | *.swp | *.dpkg* | *.ucf* | *.rpm*) continue ;; esac
    if [ -f "$check" ] && [ -x "$check" ] && fails "$check"; then
        failed=yes
        break
    fi
done

failures=0 successes=0 unhealthy=0 before=
{ read -r _ failures successes unhealthy && IFS= read -r before; } 2> /dev/null < "$told"
if [ "$failed" ]; then
    failures=$((failures + 1)) successes=0
    [ "$failures" -lt "$(setting unhealthy_after 3)" ] || unhealthy=1
else
    failures=0 successes=$((successes + 1)) why=$before
    [ "$successes" -lt "$(setting healthy_after 2)" ] || unhealthy=0
fi
read -r now _ < /proc/uptime
printf '%s %s %s %s\n%s\n' "$now" "$failures" "$successes" "$unhealthy" "$why" > "$told.tmp" && mv -f "$told.tmp" "$told"
