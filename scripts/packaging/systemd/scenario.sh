#!/bin/bash
# scenario.sh first_boot|second_boot   follows /torc.deb from installation to purge. test-deb.sh runs this in a container.
set -euo pipefail
set -o errtrace
trap 'echo "scenario: line $LINENO failed: $BASH_COMMAND" >&2' ERR
[[ -f /torc.deb && -f /boot.sh ]] || { echo "scenario: run test-deb.sh instead" >&2; exit 1; }
export DEBIAN_FRONTEND=noninteractive

CONFIG=/etc/torc/torc.toml
BACKUPS=/var/backups/torc

wait_until() {
  local deadline=$((SECONDS + 60)) output
  until output=$("$@" 2>&1); do
    ((SECONDS < deadline)) || { echo "scenario: timed out: $*: $output" >&2; return 1; }
    sleep 0.2
  done
}
property() { systemctl show --value --property "$2" "$1"; }
# has UNIT PROPERTY VALUE
has() {
  local value
  value=$(property "$1" "$2")
  [[ $value == "$3" ]] || { echo "$1 has $2=$value, not $3" >&2; return 1; }
}
logged() { [[ $(journalctl --unit "$1" --output cat) == *"$2"* ]]; }
serves_the_key() {
  wait_until torc health
  [[ $(torc get greeting) == hello ]]
}
fails_without_restarting() {
  wait_until has "$1" ActiveState failed
  has "$1" NRestarts 0
  wait_until logged "$1" "$2"
  systemctl reset-failed "$1"
}

installation_starts_nothing() {
  apt-get install -y /torc.deb
  has torc ActiveState inactive
  has torc UnitFileState disabled
  [[ $(stat -c '%U %a' /var/lib/torc) == "torc 700" ]]
  systemd-analyze verify --man=no /lib/systemd/system/torc*
}

a_start_before_the_bootstrap_explains_itself() {
  systemctl start torc
  wait_until logged torc --bootstrap
  systemctl stop torc
}

the_documented_bootstrap_works() {
  local command job
  read -ra command < <(grep '^sudo -u torc .*--bootstrap' /usr/share/doc/torc/docs/guides/setup.md)
  grep -qF "${command[*]}" $CONFIG
  # With job control, the command gets its own process group and does not ignore SIGINT, as in a terminal.
  set -m
  "${command[@]}" &
  job=$!
  set +m
  wait_until torc health
  kill -INT $job
  wait $job
  systemctl enable --now torc
  wait_until torc health
  torc put greeting hello
}

# In a container, systemd ignores sandbox settings that it cannot apply.
the_sandbox_is_in_effect() {
  local process
  process=/proc/$(property torc MainPID)
  grep -q '^CapBnd:\s*0*$' "$process/status"
  [[ $(grep ^Seccomp_filters "$process/status") != "$(grep ^Seccomp_filters /proc/1/status)" ]]
  grep -q '^\S* / \S* ro,' "$process/mounts"
}

a_killed_node_is_restarted() {
  local restarts
  restarts=$(property torc NRestarts)
  systemctl kill --signal KILL torc
  wait_until has torc NRestarts $((restarts + 1))
  serves_the_key
  systemctl stop torc
  has torc Result success
}

a_configuration_error_is_not_retried() {
  echo 'durability = "sometimes"' >>$CONFIG
  systemctl start torc
  fails_without_restarting torc sometimes
  sed -i '$d' $CONFIG
  systemctl start torc
  serves_the_key
}

backups_without_a_destination_fail() {
  install -m 600 /usr/share/doc/torc/examples/backup.env /etc/torc/
  systemctl start --no-block torc-backup torc-backup-follow
  fails_without_restarting torc-backup 'neither a directory'
  fails_without_restarting torc-backup-follow 'neither a directory'
}

the_follower_writes_points_and_replaces_the_timer() {
  install -d -o torc $BACKUPS
  sed -i "s,^DEST=.*,DEST=$BACKUPS/points," /etc/torc/backup.env
  systemctl start torc-backup.timer
  systemctl enable --now torc-backup-follow
  has torc-backup.timer ActiveState inactive
  wait_until torc backup verify $BACKUPS/points --backup 1
  systemctl kill --signal KILL torc-backup-follow
  wait_until has torc-backup-follow NRestarts 1
  wait_until torc backup verify $BACKUPS/points --backup 2
  systemctl disable --now torc-backup-follow
  has torc-backup-follow ActiveState inactive
}

the_daily_backup_can_be_restored() {
  sed -i "s,^DEST=.*,DEST=$BACKUPS/daily," /etc/torc/backup.env
  systemctl start torc-backup
  torc restore $BACKUPS/daily -b default --into restored --yes
  [[ $(torc get -b restored greeting) == hello ]]
  systemctl enable --now torc-backup.timer
}

an_upgrade_keeps_the_node_running() {
  local pid
  pid=$(property torc MainPID)
  echo '# edited' >>$CONFIG
  dpkg-deb --raw-extract /torc.deb /next
  sed -i 's/^Version: .*/&+next/' /next/DEBIAN/control
  sed -i 's/^Description=.*/Description=next/' /next/lib/systemd/system/torc.service
  dpkg-deb -Znone --build /next /next.deb
  apt-get install -y /next.deb
  has torc MainPID "$pid"
  has torc Description next
  has torc-backup.timer ActiveState active
  grep -qx '# edited' $CONFIG
  systemctl restart torc
  serves_the_key
}

miss_a_daily_backup() {
  touch --date '2 days ago' /var/lib/systemd/timers/stamp-torc-backup.timer
}

the_boot_starts_the_node_and_the_missed_backup() {
  serves_the_key
  wait_until torc backup verify $BACKUPS/daily --backup 2
  wait_until has torc-backup ActiveState inactive
}

removal_stops_every_unit() {
  # This keeps a backup running until the package is removed.
  mkdir /run/systemd/system/torc-backup.service.d
  printf '[Service]\nExecStart=sleep infinity\n' >/run/systemd/system/torc-backup.service.d/slow.conf
  systemctl daemon-reload
  systemctl start --no-block torc-backup
  wait_until has torc-backup ActiveState activating
  apt-get remove -y torc
  [[ -z $(systemctl list-units --no-legend 'torc*') ]]
  [[ -z $(find /etc/systemd -name 'torc*') && ! -e /usr/bin/torc && -e $CONFIG ]]
}

a_purge_keeps_the_data() {
  apt-get purge -y torc
  [[ ! -e $CONFIG && -z $(find /var/lib/systemd -name '*torc*') ]]
  apt-get install -y /torc.deb
  systemctl start torc
  serves_the_key
}

case $1 in
  first_boot)
    steps=(
      installation_starts_nothing a_start_before_the_bootstrap_explains_itself the_documented_bootstrap_works
      the_sandbox_is_in_effect a_killed_node_is_restarted a_configuration_error_is_not_retried
      backups_without_a_destination_fail the_follower_writes_points_and_replaces_the_timer
      the_daily_backup_can_be_restored an_upgrade_keeps_the_node_running miss_a_daily_backup
    )
    ;;
  second_boot) steps=(the_boot_starts_the_node_and_the_missed_backup removal_stops_every_unit a_purge_keeps_the_data) ;;
  *) exit 2 ;;
esac
wait_until has multi-user.target ActiveState active
for step in "${steps[@]}"; do
  echo "== $step"
  "$step"
done
