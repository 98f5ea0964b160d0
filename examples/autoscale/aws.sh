#!/bin/sh
# Sets the number of machines in an Auto Scaling group of AWS. Run it on a machine that stays, as an administrator of the
# flockwork cluster:
#
#   GROUP=workers PERMANENT=3 flockwork autoscale --min 3 --max 20 --hook ./aws.sh
#
# PERMANENT is the number of nodes outside of the group. These start with `--label autoscale=keep`, and store the jobs.
# The nodes of the group are part-time, so they can be spot machines.
#
# Invites end after a day, so this script keeps a new one in the parameter /flockwork/GROUP/invite of Systems Manager.
# The machines of the group read it, and start their node with the id of the machine as its name. In their user data:
#
#   until aws ssm get-parameter --name /flockwork/workers/invite --with-decryption --query Parameter.Value --output text |
#     flockwork node --part-time --name "$(ec2-metadata --quiet --instance-id)" --data-dir /var/lib/flockwork --join -
#   do sleep 30; done
set -eu
: "${GROUP:?set it to the name of the Auto Scaling group}"
: "${PERMANENT:?set it to the number of nodes outside of the group}"
nodes=$1

# Stores a new invite, at most once an hour.
renew_invite() {
  state=${XDG_STATE_HOME:-$HOME/.local/state}/flockwork-aws
  mkdir -p "$state"
  [ -z "$(find "$state" -name "$GROUP.renewed" -mmin -60)" ] || return 0
  # Other users can read the arguments of a program, so the invite goes through a file.
  invite=$(mktemp)
  trap 'rm -f "$invite"' EXIT
  flockwork invite -o id >"$invite"
  aws ssm put-parameter --name "/flockwork/$GROUP/invite" --type SecureString --overwrite --value "file://$invite" >/dev/null
  touch "$state/$GROUP.renewed"
}

if [ $# -eq 1 ]; then
  present=$(aws autoscaling describe-auto-scaling-groups --auto-scaling-group-names "$GROUP" \
    --query 'AutoScalingGroups[0].DesiredCapacity' --output text)
  # For an unknown group, aws prints None and succeeds.
  case $present in
    '' | *[!0-9]*)
      echo "error: GROUP=$GROUP is no Auto Scaling group in this account and region" >&2
      exit 1
      ;;
  esac
  # Machines that AWS has replaced need the invite too, so it is renewed even if the number stays.
  renew_invite
  wanted=$((nodes - PERMANENT))
  # With a smaller number, AWS would choose machines itself, and end jobs.
  if [ "$wanted" -gt "$present" ]; then
    aws autoscaling set-desired-capacity --auto-scaling-group-name "$GROUP" --desired-capacity "$wanted"
  fi
  exit 0
fi
# This node has drained. Machines outside of the group have other names, and stay.
case $2 in
  i-*) exec aws autoscaling terminate-instance-in-auto-scaling-group --instance-id "$2" --should-decrement-desired-capacity ;;
esac
