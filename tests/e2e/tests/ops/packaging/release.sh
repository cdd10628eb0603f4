#!/bin/bash
# release.sh TORC ADDRESS   runs the release workflow's targets on a copy of the checkout, in the current directory
#
# They publish to a registry that this script starts on the loopback ADDRESS, and to a mock of `gh`. The files of the
# other architecture are placeholders.
set -euxo pipefail
# shellcheck source=scripts/packaging/lib.sh
. "$(dirname "$0")/../../../../../scripts/packaging/lib.sh"
work=$PWD
address=$2
version=$("$1" --version | cut -d ' ' -f 2)
repository=$address/example/torc
export TORC_BIN=$1 TAG=v$version IMAGE_REPO=$address/Example/torc WITHOUT_PROFILE=1 GZIP_LEVEL=1 DIST_DIR=dist
export REGISTRY_USER=maintainer REGISTRY_PASSWORD=example

refuses() {
  local message=$1 output
  shift
  if output=$(make "$@" 2>&1); then fail "make $* succeeded"; fi
  [[ $output == *"$message"* ]]
}
clean_up() {
  kill "$registry"
  docker image rm --force {torc,"$repository"}":$version-"{x86_64,aarch64} "$repository:$version"
}

"$checkout/docker/offline/images.sh" build debian
# Only unpacked, because installing it would start a public registry.
apt-get -qq download docker-registry
dpkg-deb --extract docker-registry_*.deb .
echo "{version: 0.1, log: {level: error}, storage: {filesystem: {rootdirectory: '$work/registry'}}, http: {addr: '$address'}}" >registry.yml
usr/bin/docker-registry serve registry.yml >registry.log 2>&1 &
registry=$!
trap clean_up EXIT
curl --silent --fail --retry-connrefused --retry 30 --retry-delay 1 "http://$address/v2/"

mkdir bin copy releases
cat >bin/gh <<'MOCK'
#!/bin/sh -e
cd "$(dirname "$0")/../releases"
[ "$1" != api ] || exec ls
mkdir "$3"
for argument; do [ ! -f "$argument" ] || cp "$argument" "$3"; done
MOCK
chmod +x bin/gh
PATH=$work/bin:$PATH

git -C "$checkout" ls-files -z --cached --others --exclude-standard |
  tar -C "$checkout" --null --ignore-failed-read --files-from - -c | tar -C copy -x
cd copy
sed -i "s/^## $version.*/## $version (unreleased)/" CHANGELOG.md
refuses CHANGELOG.md tag-check
echo "## $version" >>CHANGELOG.md
make tag-check dist dist-image dist-wheel dist-chart
refuses incomplete publish

case $(uname -m) in
  x86_64) other=aarch64 platform=arm64 ;;
  *) other=x86_64 platform=amd64 ;;
esac
touch "dist/torc-$version-linux-$other".{tar,debug}.gz "dist/torc_${version}_$platform.deb"
printf 'FROM scratch\nCOPY Dockerfile /\n' | install -D /dev/stdin ../placeholder/Dockerfile
docker build --platform "linux/$platform" --tag "torc:$version-$other" ../placeholder
docker save "torc:$version-$other" | gzip >"dist/torc-$version-image-$other.tgz"
refuses 'another image' publish "IMAGE_REPO=$address/other"
make publish
refuses 'exists already' publish

cd "$work/releases/$TAG"
sha256sum --check SHA256SUMS
diff <(ls) <(ls "$work/copy/dist")
diff <(sha256sum torc* | sort) <(sort SHA256SUMS)
manifest=$(docker manifest inspect --insecure "$repository:$version")
[[ $manifest == *'"amd64"'* && $manifest == *'"arm64"'* ]]
[[ $(docker run --rm --network none "$repository:$version" --version) == "$("$TORC_BIN" --version)" ]]
