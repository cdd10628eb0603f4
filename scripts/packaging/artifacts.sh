#!/bin/bash
# scripts/packaging/artifacts.sh image|wheel|chart|tag-check|publish   the steps of a release after `make dist`
#
# Reads DIST_DIR, IMAGE_REPO and TAG (release.mk). `publish` logs in if REGISTRY_USER and REGISTRY_PASSWORD are set.
set -euo pipefail
umask 022
. "$(dirname "$0")/lib.sh"
cd "$checkout"
. scripts/env.sh

toml_version() { sed -n 's/^version = "\(.*\)"$/\1/p' "$1"; }

CHART=CLOUD/helm/torc
version=$(toml_version Cargo.toml)
out=$(realpath -m "${DIST_DIR:-dist}")
# GitHub allows capitals in repository names, and registries do not.
repository=${IMAGE_REPO:+${IMAGE_REPO,,}}
[[ ${repository##*/} != *[:@]* ]] || fail "IMAGE_REPO must have no tag or digest: $IMAGE_REPO"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

add_to_dist() {
  install -D -m 644 -t "$out" "$1"
  write_checksums "$out"
  echo "wrote $out/${1##*/}"
}

build_image() {
  local arch name
  arch=$(uname -m)
  name=torc-$version-linux-$arch
  [[ -f $out/$name.tar.gz ]] || fail "$out/$name.tar.gz is missing: run make dist"
  mkdir "$work/binary" "$work/certificates"
  tar -xf "$out/$name.tar.gz" -C "$work/binary" --strip-components 2 "$name/bin/torc"
  local image=torc:$version-$arch
  docker build --file docker/Dockerfile --target prebuilt --build-arg TORC_BIN=torc --tag "$image" "$work/binary"
  # For TLS to S3. Only the public roots: this machine's bundle may include private ones.
  awk 1 /usr/share/ca-certificates/mozilla/*.crt >"$work/certificates/ca-certificates.crt"
  printf 'FROM %s\nCOPY ca-certificates.crt /etc/ssl/certs/\n' "$image" >"$work/certificates/Dockerfile"
  docker build --tag "$image" "$work/certificates"
  docker run --rm --network none "$image" --version
  docker save "$image" | gzip -n "-${GZIP_LEVEL:-6}" >"$work/torc-$version-image-$arch.tgz"
  add_to_dist "$work"/*.tgz
}

build_wheel() {
  python3 -m venv "$work/venv"
  "$work/venv/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$work" ./client/python
  add_to_dist "$work"/*.whl
}

build_chart() {
  scripts/helm.sh
  PATH=$PATH:$TORC_CACHE_DIR/helm/bin
  cp -rL $CHART "$work/torc"
  [[ -z $repository ]] || sed -i "s,^image: .*,image: $repository:$version," "$work/torc/values.yaml"
  helm package --destination "$work" "$work/torc" >/dev/null
  add_to_dist "$work"/*.tgz
}

check_tag() {
  [[ ${TAG:-} == "v$version" ]] || fail "TAG is '${TAG:-}', but the version in Cargo.toml requires v$version"
  [[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] || fail "the version of a release must be X.Y.Z, not $version"
  [[ $(toml_version client/python/pyproject.toml) == "$version" ]] ||
    fail "set the version in client/python/pyproject.toml to $version"
  [[ $(grep -cxF -e "version: $version" -e "appVersion: \"$version\"" $CHART/Chart.yaml) == 2 ]] ||
    fail "set version and appVersion in $CHART/Chart.yaml to $version"
  grep -qxF "## $version" CHANGELOG.md || fail "CHANGELOG.md needs the heading '## $version', without '(unreleased)'"
}

push_images() {
  local arch insecure=()
  if [[ -n ${REGISTRY_PASSWORD:-} ]]; then
    export DOCKER_CONFIG=$work/docker
    docker login --username "${REGISTRY_USER:?}" --password-stdin "${repository%%/*}" <<<"$REGISTRY_PASSWORD"
  fi
  for arch in x86_64 aarch64; do
    docker load --input "$out/torc-$version-image-$arch.tgz"
    docker tag "torc:$version-$arch" "$repository:$version-$arch"
    docker push "$repository:$version-$arch"
  done
  # Unlike `docker push`, these commands need a flag for plain HTTP on loopback.
  [[ $repository != 127.0.0.1:* ]] || insecure=(--insecure)
  docker manifest create "${insecure[@]}" --amend "$repository:$version"{,-x86_64,-aarch64}
  docker manifest push "${insecure[@]}" --purge "$repository:$version"
}

publish() {
  check_tag
  [[ $repository == */* ]] || fail "set IMAGE_REPO to the image's repository, such as registry.example/torc"
  local files=(
    "torc-$version-linux-"{x86_64,aarch64}.{tar,debug}.gz "torc_${version}_"{amd64,arm64}.deb
    "torc-$version-image-"{x86_64,aarch64}.tgz "torc_kv-$version-py3-none-any.whl" "torc-$version.tgz"
  )
  (cd "$out" && sha256sum "${files[@]}") >"$work/SHA256SUMS" || fail "the release in $out is incomplete"
  tar -xf "$out/torc-$version.tgz" -C "$work" torc/values.yaml
  grep -qxF "image: $repository:$version" "$work/torc/values.yaml" ||
    fail "the chart uses another image: run make dist-chart IMAGE_REPO=$repository"
  require gh gh
  # Checked before the push, which would replace the image of a published version.
  gh api --paginate 'repos/{owner}/{repo}/releases' --jq '.[].tag_name' >"$work/releases"
  ! grep -qxF "$TAG" "$work/releases" || fail "the release $TAG exists already. If it is an unfinished draft, delete it."
  cp "$work/SHA256SUMS" "$out"
  push_images
  gh release create "$TAG" --verify-tag --title "torc $version" \
    --notes "The image is \`$repository:$version\`. CHANGELOG.md lists the changes, and docs/guides/setup.md explains how to install." \
    "${files[@]/#/"$out"/}" "$out/SHA256SUMS"
}

case ${1:-} in
  image | wheel | chart) "build_$1" ;;
  tag-check) check_tag ;;
  publish) publish ;;
  *) fail "usage: $0 image|wheel|chart|tag-check|publish" ;;
esac
