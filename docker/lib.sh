# Source this file: what up.sh and down.sh have in common. Run in docker/.

project=${COMPOSE_PROJECT_NAME:-torc}
# core, full or offline; also names the file of variables.
profile=${profile:-core}

say() { printf '%s\n' "$*"; }
fail() { printf '%s\n' "$*" >&2; exit 1; }
# Runs a command once for each line of standard input, with the line as its last argument.
each() { while read -r item; do "$@" "$item" </dev/null; done; }

# An empty volume whose label records which kind of images wrote the side services' volumes.
images_marker=${project}_images
# An empty volume whose presence makes the bucket `redis` database 0. Stacks from before 0.4.0 lack it, and keep `default`.
resp_marker=${project}_resp
has_volume() { docker volume ls -q | grep -qxF "$1"; }
side_volumes() {
  docker volume ls -q --filter "label=com.docker.compose.project=$project" |
    sed -nE '/_((rabbitmq|redis|sentinel)-[0-9]+|prometheus)-data$/p'
}

command -v docker >/dev/null 2>&1 || fail "docker is not installed (https://docs.docker.com/engine/install)"
docker info >/dev/null 2>&1 || fail "no docker engine answers; 'docker info' says why"

# Authentication is stored in the cluster, so a secured stack stays secured until its volumes are removed.
secure=
if has_volume "${project}_nginx-pki"; then secure=1; fi
case ${SECURE:-} in
  "") ;;
  1) secure=1 ;;
  0) [ -z "$secure" ] || fail "this stack was started with SECURE=1; only 'make down DATA=1' undoes that" ;;
  *) fail "SECURE must be 0 or 1" ;;
esac
ca_file=secrets/$project-ca.pem
case ${RESP:-0} in
  0) resp= ;;
  1) resp=1 ;;
  *) fail "RESP must be 0 or 1" ;;
esac

# From version 2 on it is a plugin of docker, version 1 is a program of its own. TORC_COMPOSE=1 or 2 insists on one.
if [ "${TORC_COMPOSE:-2}" = 2 ] && docker compose version >/dev/null 2>&1; then
  compose() { docker compose -p "$project" -f compose.yaml ${secure:+-f compose.secure.yaml} ${resp:+-f compose.resp.yaml} --env-file "env/$profile.env" --profile "$profile" "$@"; }
elif [ "${TORC_COMPOSE:-1}" = 1 ] && command -v docker-compose >/dev/null 2>&1; then
  compose() { docker-compose -p "$project" -f compose.yaml ${secure:+-f compose.secure.yaml} ${resp:+-f compose.resp.yaml} --env-file "env/$profile.env" --profile "$profile" "$@"; }
else
  fail "neither 'docker compose' nor docker-compose is installed${TORC_COMPOSE:+, or not version $TORC_COMPOSE}"
fi
