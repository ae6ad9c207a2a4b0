#!/usr/bin/env bash
# Builds the image and runs the compose file: puts a key through one container, stops it, reads from
# another, and starts it again. Then injects faults, while clients in a container check the responses.
# Prints "skipped: ..." and succeeds on a machine without Docker.
set -eu
cd "$(dirname "$0")/../.."

PROJECT=esker-test-$$
HEALTHY_SECONDS=120
IMAGE_BYTES_MAX=160000000

skip() {
    echo "skipped: $1"
    exit 0
}

if docker compose version >/dev/null 2>&1; then
    compose() { docker compose -p "$PROJECT" "$@"; }
elif command -v docker-compose >/dev/null; then
    compose() { docker-compose -p "$PROJECT" "$@"; }
else
    skip "no Docker Compose"
fi

BASE=$(tests/docker/base.sh)
case $BASE in skipped:*) skip "${BASE#skipped: }" ;; esac

export BASE_IMAGE=$BASE ESKER_IMAGE=esker-test BUILD_NETWORK=host
# A client that watches over gRPC ends with the next message, so there must be one each second.
export PROGRESS_INTERVAL=1s
# Port 0 lets the engine choose a free port. The checks run inside the containers.
export N1_PORT=127.0.0.1:0 N2_PORT=127.0.0.1:0 N3_PORT=127.0.0.1:0

without_variables=
end() {
    status=$?
    [ "$status" -eq 0 ] || compose logs --tail=40 || true
    compose down -v --remove-orphans >/dev/null 2>&1 || true
    docker image rm -f "$ESKER_IMAGE-clients" "$ESKER_IMAGE" $without_variables >/dev/null 2>&1 || true
    exit "$status"
}
trap end EXIT

ctl() { # ctl MEMBER ARGUMENTS...: eskerctl inside a member's container
    local member=$1
    shift
    compose exec -T "$member" eskerctl "$@"
}

expect() { # expect TEXT COMMAND...: the command must print the text
    local expected=$1 got
    shift
    got=$("$@")
    if [ "$got" != "$expected" ]; then
        echo "expected '$expected', got '$got' from: $*"
        return 1
    fi
}

health() { docker inspect --format '{{.State.Health.Status}}' "$(compose ps -q "$1")"; }

wait_healthy() {
    local deadline=$((SECONDS + HEALTHY_SECONDS)) member
    for member in "$@"; do
        until [ "$(health "$member")" = healthy ]; do
            if [ "$SECONDS" -ge "$deadline" ]; then
                echo "$member is not healthy after $HEALTHY_SECONDS s"
                return 1
            fi
            sleep 1
        done
    done
}

echo "building the image"
compose build --quiet n1
size=$(docker image inspect --format '{{.Size}}' "$ESKER_IMAGE")
echo "the image has $((size / 1000000)) MB"
[ "$size" -le "$IMAGE_BYTES_MAX" ] || { echo "more than $IMAGE_BYTES_MAX bytes"; exit 1; }

# The command in docs/installation.md, without any variable. If this machine does not have the default base
# image, the base of the tests gets its name for a moment.
default_base=$(sed -n 's/^ARG BASE_IMAGE=//p' Dockerfile)
without_variables=esker
if ! docker image inspect "$default_base" >/dev/null 2>&1; then
    docker tag "$BASE" "$default_base"
    without_variables="esker $default_base"
fi
on_host() { docker run --rm --network host --entrypoint eskerctl esker "$@"; }
(
    unset BASE_IMAGE ESKER_IMAGE BUILD_NETWORK PROGRESS_INTERVAL N1_PORT N2_PORT N3_PORT
    compose up --build --detach
    wait_healthy n1 n2 n3
    expect OK on_host --endpoints 127.0.0.1:2379 put color green
    expect green on_host --endpoints 127.0.0.1:22379 get color --print-value-only
    expect green on_host --endpoints 127.0.0.1:32379 get color --print-value-only
    compose down --volumes
)
echo "the compose file works without any variable"

compose --profile fault-injection build --quiet chaos
compose up -d --no-build
wait_healthy n1 n2 n3
echo "three members are healthy"

expect OK ctl n1 put color red
expect red ctl n3 get color --print-value-only
compose stop n1
expect red ctl n2 get color --print-value-only
expect OK ctl n3 put color blue
echo "n1 is stopped; n2 reads, n3 writes"

compose start n1
wait_healthy n1
expect blue ctl n1 get color --print-value-only
compose restart
wait_healthy n1 n2 n3
expect blue ctl n2 get color --print-value-only
compose exec -T n1 esker --version | grep "Build: compiled"
expect "esker" compose exec -T n1 id -un
echo "n1 is back; all were restarted; nothing is lost"

# -- faults on a new cluster: members are paused, killed and disconnected. Clients inside the network
# record the responses and check them.

container() { compose ps -q "$1"; }

compose down -v >/dev/null 2>&1
compose up -d --no-build n1 n2 n3
wait_healthy n1 n2 n3
export CHAOS_SECONDS=50
compose --profile fault-injection up -d --no-build --no-deps chaos
clients=$(compose --profile fault-injection ps -q chaos)
network=$(docker inspect --format '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}}{{end}}' "$(container n1)")

sleep 4
echo "n1 is paused"
docker pause "$(container n1)" >/dev/null
sleep 5
docker unpause "$(container n1)" >/dev/null
sleep 2
echo "n2 is killed"
docker kill "$(container n2)" >/dev/null
sleep 3
docker start "$(container n2)" >/dev/null
sleep 4
echo "n3 is disconnected"
docker network disconnect "$network" "$(container n3)"
sleep 5
docker network connect --alias n3 "$network" "$(container n3)"
sleep 4
echo "all are killed"
docker kill "$(container n1)" "$(container n2)" "$(container n3)" >/dev/null
docker start "$(container n1)" "$(container n2)" "$(container n3)" >/dev/null

verdict=$(timeout 180 docker wait "$clients")
docker logs "$clients" 2>&1 | tail -n 25
[ "$verdict" = 0 ] || { echo "the clients' verdict is $verdict"; exit 1; }
echo "paused, killed, disconnected: every promise was kept"
