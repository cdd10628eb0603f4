# Sourced by up.sh: chooses between official images and stand-ins (docker/offline).
# Neither kind of RabbitMQ can boot on the other's volumes, so the first choice holds while those exist.
# shellcheck shell=sh disable=SC2154 # lib.sh sets the variables

PULL_SECONDS_MAX=600

# Prints official or stand-in; fails if the image is missing.
image_kind() {
  label=$(docker image inspect --format '{{index .Config.Labels "torc.stand-in"}}' "$1" 2>/dev/null) || return 1
  case $label in "" | "<no value>") echo official ;; *) echo stand-in ;; esac
}

# Succeeds if the official image is present or can be pulled.
fetch_image() {
  [ "$(image_kind "$1")" != official ] || return 0
  [ -z "${TORC_OFFLINE:-}" ] || return 1
  docker pull --quiet "$1" >/dev/null &
  pull=$!
  waited=0
  while kill -0 "$pull" 2>/dev/null; do
    [ "$waited" -lt "$PULL_SECONDS_MAX" ] || kill "$pull"
    sleep 1
    waited=$((waited + 1))
  done
  wait "$pull"
}

# Prints the first official image of the profile that is unavailable.
first_unavailable() {
  wanted='.*'
  [ "$profile" != core ] || wanted='nginx:.*'
  images=$(
    sed -n 's/^ARG DEBIAN_IMAGE=//p' Dockerfile
    sed -n -e 's/[$]{TORC_IMAGE_PREFIX:-}//' -e '/TORC_IMAGE/d' -e "s/^ *image: \($wanted\)/\1/p" compose.yaml
  )
  for image in $images; do
    fetch_image "$image" || { echo "$image"; return; }
  done
}

# Prints the kind of images that wrote the side services' volumes, or nothing if there are none.
volume_kind() {
  [ -n "$(side_volumes)" ] || return 0
  if recorded=$(docker volume inspect --format '{{index .Labels "torc.images"}}' "$images_marker" 2>/dev/null); then
    echo "$recorded"
  else
    # torc 0.1.0 kept no record, and used this tag for both kinds.
    image_kind rabbitmq:3.13.7 || echo official
  fi
}

# Makes the profile's images available, and turns `full` into `offline` if they are stand-ins.
select_images() {
  switch="To switch, drain the write queue and run docker/down.sh --side-data (stored keys stay)."
  previous=$(volume_kind)
  kind=official
  if [ "$profile" = full ] && [ "$previous" = stand-in ]; then
    say "using stand-in images, which created the existing volumes. $switch"
    kind=stand-in
  else
    missing=$(first_unavailable)
    if [ -n "$missing" ]; then
      if [ "$profile" = full ] && [ "$previous" = official ]; then
        fail "cannot pull $missing, and stand-ins cannot use the volumes of official images. Retry when the registry is reachable. $switch"
      fi
      say "cannot pull $missing: using stand-in images built from Debian packages (docker/README.md), without Grafana"
      kind=stand-in
    fi
  fi
  [ "$kind" = official ] || ./offline/images.sh build
  if [ "$profile" = core ]; then
    # Compose 1 creates the volumes of every profile: record that these are still unused.
    kind=${previous:-unused}
  elif [ "$kind" = stand-in ]; then
    profile=offline
  fi
  [ "$kind" = "$previous" ] || docker volume rm -f "$images_marker" >/dev/null
  docker volume create --label "torc.images=$kind" "$images_marker" >/dev/null
}
