# Keeps the processes of the service from opening login sessions.
#
# Usage, as root:
#
#     pam.sh add                   Put the rule in pam.conf at the top of the PAM files. Run by pam-rule.service.
#     pam.sh remove                Take the rule out again.
#     pam.sh is-outside-service    Succeed unless the caller belongs to the service. Run by the rule.
#
# pam_systemd moves a process into a login session, where the cluster would not stop it, unless XDG_SESSION_CLASS is
# `none`. generator.sh sets that variable for each unit, but sudo and `env -i` drop it. So the rule sets it again.
#
# No line of the rule can make a login fail, even if the files in /etc/bootstrap are missing. pam-auth-update keeps the
# lines, because they are outside the block that it manages.
# shellcheck shell=dash
set -u
PATH=/usr/bin:/bin

rule=/etc/bootstrap/pam.conf
rule_pattern=' # cluster rule$'
pam_files="@PAM_FILES@" # The list is in agent/update/render_files.py.

# Succeed if this process is in a cgroup that stop.sh kills.
is_in_service() {
    units="active.slice $(cat /run/bootstrap/kills 2> /dev/null)"
    # systemd puts an underscore before a name that could be one of the kernel's files.
    sed -n 's/^0:://p' /proc/self/cgroup | sed 's,/_,/,g' | tr / '\n' | {
        while read -r name; do
            case $name in
                ?*.*) ;;
                *) continue ;;
            esac
            case " $units " in
                *" $name "* | *" ${name%%@*}@.${name##*.} "*) exit 0 ;;
            esac
        done
        exit 1
    }
}

# Usage: put_first FILE_WITH_RULE
# Replace the rule in each PAM file. A half-written file would lock everybody out, so a complete copy takes its place.
put_first() {
    set -e
    exec 9< /etc/pam.d
    flock --timeout 30 9
    for name in $pam_files; do
        [ -f "$name" ] || continue
        file=$(realpath "$name")
        staged=${file%/*}/.${file##*/}.tmp
        cp --preserve=all "$file" "$staged"
        cat "$1" > "$staged"
        sed "/$rule_pattern/d" "$file" >> "$staged"
        if cmp -s "$file" "$staged"; then
            rm "$staged"
        else
            sync "$staged"
            mv "$staged" "$file"
        fi
    done
}

case $1 in
    is-outside-service) ! is_in_service ;;
    add) put_first $rule ;;
    remove) put_first /dev/null ;;
esac
