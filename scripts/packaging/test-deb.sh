#!/bin/bash
# Installs, runs, upgrades and purges /dist/*.deb. The packaging test runs this in a throwaway container.
set -eux
dpkg --path-include '/usr/share/*' --install /dist/*.deb
ls /usr/share/{man/man1/torc.1.gz,bash-completion/completions/torc,zsh/vendor-completions/_torc}
test "$(stat -c '%U %a' /var/lib/torc)" = "torc 700"

as_torc=(setpriv --reuid torc --regid torc --clear-groups --reset-env)
start() {
  "${as_torc[@]}" "$@" &
  server=$!
  until torc health 2>/dev/null; do
    kill -0 "$server"
    sleep 0.5
  done
}
stop() {
  kill "$server"
  wait "$server"
}
round_trip() {
  for _ in {1..60}; do
    if torc put greeting hello && [ "$(torc get greeting)" = hello ]; then return; fi
    sleep 1
  done
  return 1
}

start torc demo
until "${as_torc[@]}" torc demo ls 2>/dev/null; do
  kill -0 "$server"
  sleep 0.5
done
round_trip
stop

read -ra service < <(sed -n 's/^ExecStart=//p' /lib/systemd/system/torc.service)
start "${service[@]}" --bootstrap
round_trip
install -d -o torc /var/backups/torc
sed 's,^DEST=,&/var/backups/torc,' /usr/share/doc/torc/examples/backup.env >/etc/torc/backup.env
job=$(sed -n 's/^ExecStart=//p' /lib/systemd/system/torc-backup.service)
"${as_torc[@]}" sh -aec ". /etc/torc/backup.env; $job"
torc backup verify /var/backups/torc
stop

echo '# edited' >>/etc/torc/torc.toml
dpkg --install /dist/*.deb
grep edited /etc/torc/torc.toml
start "${service[@]}"
test "$(torc get greeting)" = hello
stop

dpkg --purge torc
test ! -e /usr/bin/torc
test -e /var/lib/torc/data/FORMAT
