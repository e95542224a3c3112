# The agent has crashed three times in a row (OnFailure= of loader.service), and something of a release is on trial.
# shellcheck shell=dash
set -eu
cd /etc/bootstrap/undo
# With exit code 2 a run says what is wrong on this node. And the one that brought this was another agent's.
[ "$(systemctl show --value -p ExecMainStatus loader.service)" != 2 ] || exit 0
[ "$(systemctl show --value -p InvocationID loader.service)" != "$(cat brought_by)" ] || exit 0
echo "<4>loader.py crashes on trial: undo.service brings back what was there before"
systemctl start --no-block undo.service
