#!/bin/bash
# scripts/packaging/dist.sh BINARY DIRECTORY [ARCH]: writes a tarball, a .deb, the debug symbols and SHA256SUMS.
# GZIP_LEVEL (1 to 9) trades size for time. WITHOUT_PROFILE=1 accepts a light build, and on x86-64 a binary that was built
# without the compiler profile, or with an outdated one.
set -euo pipefail
umask 022
. "$(dirname "$0")/lib.sh"

[[ $# -eq 2 || $# -eq 3 ]] || fail "usage: $0 BINARY DIRECTORY [ARCH]"
[[ -f $1 && -x $1 ]] || fail "$1 is not an executable file"
require dpkg-shlibdeps dpkg-dev
require python3 python3
binary=$(realpath "$1")
arch=${3:-$(uname -m)}
case $arch in
  x86_64) architecture=amd64 machine=X86-64 ;;
  aarch64) architecture=arm64 machine=AArch64 ;;
  *) fail "ARCH must be x86_64 or aarch64, not $arch" ;;
esac
[[ $(readelf -h "$binary") == *"$machine"* ]] || fail "$1 is not a torc binary for ARCH=$arch"
export CROSS_COMPILE='' EMULATOR=''
if [[ $arch != "$(uname -m)" ]]; then
  [[ $arch == aarch64 ]] || fail "packages for $arch must be built on $arch"
  require_aarch64_tools
  CROSS_COMPILE=aarch64-linux-gnu- EMULATOR=qemu-aarch64
fi
description=$($EMULATOR "$binary" --version) || fail "$1 is not a torc binary"
[[ $description =~ ^torc\ ([0-9][^[:space:]]*) ]] || fail "$1 is not a torc binary"
version=${BASH_REMATCH[1]}
if [[ ${WITHOUT_PROFILE:-} != 1 && $arch == x86_64 ]]; then
  [[ $description == *"with compiler profile"* ]] ||
    fail "$1 was built without the compiler profile: $description. WITHOUT_PROFILE=1 packages it anyway."
  hot=$("$checkout/scripts/hot-code-size.sh" "$binary") ||
    fail "cannot tell whether the compiler profile is current. WITHOUT_PROFILE=1 packages the binary anyway."
  coverage=$((100 * hot / $(cat "$checkout/scripts/profile/hot-code-size")))
  [[ $coverage -ge 80 ]] ||
    fail "the compiler profile is outdated: it fits $coverage % of the hot code of $1." \
      "Regenerate it with scripts/profile.sh. WITHOUT_PROFILE=1 packages the binary anyway."
elif [[ $description == *"light build"* ]]; then
  [[ ${WITHOUT_PROFILE:-} == 1 ]] || fail "$1 is a light build. WITHOUT_PROFILE=1 packages it anyway."
  echo "dist: warning: $1 is a light build, which is too slow for production" >&2
fi
[[ $(readelf -d "$binary") != *NEEDED*librocksdb* ]] ||
  fail "$1 needs a shared RocksDB library, which the packages do not include. Build it without ROCKSDB_LIB_DIR."
mkdir -p "$2"
out=$(realpath "$2")
level=${GZIP_LEVEL:-9}
name=torc-$version-linux-$arch
deb=torc_${version}_$architecture.deb
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

"$checkout/scripts/install.sh" "$binary" "$work/$name" >/dev/null
"${CROSS_COMPILE}objcopy" --only-keep-debug "$binary" "$name.debug"
"${CROSS_COMPILE}objcopy" --remove-section .gnu_debuglink "$name/bin/torc"
"${CROSS_COMPILE}objcopy" --add-gnu-debuglink "$name.debug" "$name/bin/torc"
gzip -n "-$level" "$name.debug" "$name"/share/man/man1/*
install -D -m 644 "$checkout/LICENSE" "$name/share/doc/torc/copyright"
"$checkout/scripts/packaging/copy_manual.py" "$name/share/doc/torc"
# The chart cannot bring up or scale a cluster without these scripts.
(cd "$checkout" && cp -RL --parents CLOUD/helm CLOUD/kubernetes/*.{sh,yaml} "$work/$name/share/doc/torc")
chmod -R a+rX "$name/share/doc/torc/CLOUD"
chmod 755 "$name"/share/doc/torc/CLOUD/kubernetes/*.sh
units=("$checkout"/docs/{torc.service,torc-backup.service,torc-backup-follow.service,torc-backup.timer})
install -D -m 644 -t "$name/share/doc/torc/examples" "${units[@]}" "$checkout"/scripts/packaging/{torc.toml,backup.env}
for file in "$checkout"/docker/{nginx/{.,plain,tls}/*.conf,prometheus/rules/*.yml,grafana/dashboards/*.json}; do
  install -D -m 644 "$file" "$name/share/torc/${file#"$checkout/docker/"}"
done
tar --sort=name --owner=0 --group=0 --numeric-owner -c "$name" | gzip -n "-$level" >"$name.tar.gz"

root=debian/torc
mkdir -p "$root/DEBIAN" "$root/lib/systemd/system"
mv "$name" "$root/usr"
mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
sed -i 's,/usr/local/,/usr/,g' "$root"/usr/share/doc/torc/{docs,examples}/*.{service,timer}
install -m 644 -t "$root/lib/systemd/system" "$root"/usr/share/doc/torc/examples/*.{service,timer}
install -D -m 644 "$checkout/scripts/packaging/torc.toml" "$root/etc/torc/torc.toml"
install -m 755 "$checkout"/scripts/packaging/debian/* "$root/DEBIAN"
echo /etc/torc/torc.toml >"$root/DEBIAN/conffiles"
touch debian/control # dpkg-shlibdeps requires the file
libraries=$(DEB_HOST_ARCH=$architecture dpkg-shlibdeps ${EMULATOR:+"-l$QEMU_LD_PREFIX/lib"} -O "$root/usr/bin/torc")
# Depend on the libraries of the target machine, not on the copies of the cross compiler.
libraries=${libraries//:$architecture/}
libraries=${libraries//-$architecture-cross/}
cat >"$root/DEBIAN/control" <<CONTROL
Package: torc
Version: ${version/-/\~}
Architecture: $architecture
Maintainer: The torc project
Installed-Size: $(du -sk "$root" | cut -f 1)
Depends: ${libraries#shlibs:Depends=}, passwd
Recommends: ca-certificates
Section: database
Priority: optional
Description: leaderless, replicated key-value store
 The server, the command-line client and a local demo cluster in one binary.
CONTROL
dpkg-deb --root-owner-group -Zgzip "-z$level" --build "$root" "$deb" >/dev/null

files=("$name.tar.gz" "$deb" "$name.debug.gz")
install -m 644 "${files[@]}" "$out"
write_checksums "$out"
printf '%s\n' "wrote to $out:" "${files[@]}" SHA256SUMS
