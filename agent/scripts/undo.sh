# Rolls back a release that has failed its trial: restores the previous agent, units and scripts.
# undo.service runs it as root, without arguments. It works on a full disk. It is safe to interrupt at any line, because
# the list is removed last and the next start repeats everything.
#
# The agent (agent/update/agent_trial.py) prepares these files in /etc/bootstrap/undo:
#
#     list       The paths to restore, one per line.
#     before/    The previous files, under their full paths. A path that is missing here is to be removed.
#     restart    The units to restart afterwards.
#     build      The build that is on trial. It is empty if the agent is only testing this script.
#     ready      Its modification time is the start of the trial.
# shellcheck shell=dash
set -eu
cd /etc/bootstrap/undo

# The agent takes the same lock to end a successful trial, and then removes this directory.
exec 9< list
flock 9
if [ ! -e list ]; then
    exit 0
fi

# An agent without this unit could not upgrade packages in the directories that the unit covers.
unit=/etc/systemd/system/local-copies.service
if grep -qxF $unit list && [ ! -e before$unit ]; then
    systemctl stop ${unit##*/} || :
fi

while IFS= read -r path; do
    # If somebody has edited the file during the trial, keep that version as a backup.
    if [ "$path" -nt ready ]; then
        ln -f "$path" "$path~" || :
    fi
    if [ ! -e "before$path" ] && [ ! -L "before$path" ]; then
        rm -f "$path"
    elif [ ! "$path" -ef "before$path" ]; then
        mkdir -p "${path%/*}"
        # A hard link needs no free space, but cannot cross file systems.
        ln -f "before$path" "$path.undone" 2> /dev/null || cp -dp "before$path" "$path.undone"
        mv -f "$path.undone" "$path"
    fi
done < list
systemctl daemon-reload
# shellcheck disable=SC2046 # Each unit is one word.
systemctl restart $(cat restart)
sync -f /etc

if [ ! -s build ]; then
    rm -f list
    exit 0
fi
# Record the failure, so that the agent does not install the same files again.
cat build >> ../files.refused || :
# The prefix <4> makes the journal record the line as a warning.
echo "<4>An update failed on this node and was rolled back. The previous agent and its files are restored."
rm -f ready list
# If the agent has hit its start limit, systemd refuses to start it again in this period until that is reset.
systemctl reset-failed loader.service
systemctl start --no-block loader.service
