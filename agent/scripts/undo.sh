# Takes back what a release has brought and no two runs succeed with: agent, units, scripts (agent/update/trial.py). It may
# die at any line: the next start does all of them again, and the list goes last. A full disk is no obstacle.
# shellcheck shell=dash
set -eu
cd /etc/bootstrap/undo
exec 9< list
flock 9 # the agent may be about to end the trial: then it removes this folder
[ -e list ] || exit 0
while IFS= read -r path; do
    # `ready` is as old as the trial. What somebody has written into a file since then is kept beside it.
    [ ! "$path" -nt ready ] || ln -f "$path" "$path~" || :
    if [ ! -e "before$path" ] && [ ! -L "before$path" ]; then
        rm -f "$path"
    elif [ ! "$path" -ef "before$path" ]; then
        mkdir -p "${path%/*}"
        ln -f "before$path" "$path.undone" 2> /dev/null || cp -dp "before$path" "$path.undone"
        mv -f "$path.undone" "$path"
    fi
done < list
systemctl daemon-reload
# shellcheck disable=SC2046 - one word a unit
systemctl restart $(cat restart)
sync -f /etc
if [ ! -s build ]; then # the agent has only tried this
    rm -f list
    exit 0
fi
cat build >> ../files.refused || :
echo "<4>What a release brought failed on this node: what was there before is back"
rm -f ready list
systemctl reset-failed loader.service # else systemd would not start it again in this period
systemctl start --no-block loader.service
