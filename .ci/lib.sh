# Shared by the two test tiers, .ci/run and .ci/test-all. The caller sets BIN to the bin/ directory
# of a virtual environment and SCRATCH to a temporary directory.
# shellcheck shell=bash

passed=0
failed=0

# The tests start thousands of Python processes, so keep bytecode caching on, outside the tree.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX="$SCRATCH/bytecode"

heading() { printf '\n== %s (at %d:%02d)\n' "$1" $((SECONDS / 60)) $((SECONDS % 60)); }

# step NAME COMMAND...: a check that passes or fails as a whole.
step() {
    heading "$1"
    "${@:2}" && return
    echo "$1: failed"
    failed=$((failed + 1))
    return 1
}

# suite NAME COMMAND...: a command that ends with pytest's summary line, whose counts are added up.
suite() {
    local status bad
    heading "$1"
    "${@:2}" 2>&1 | tee "$SCRATCH/output"
    status=${PIPESTATUS[0]}
    bad=$(($(summary_count failed) + $(summary_count error)))
    if [ "$status" -ne 0 ] && [ "$bad" -eq 0 ]; then
        bad=1 # It crashed, or selected no tests.
    fi
    passed=$((passed + $(summary_count passed)))
    failed=$((failed + bad))
}

summary_count() { tail -n 1 "$SCRATCH/output" | grep -oE "[0-9]+ $1" | grep -oE '[0-9]+' || echo 0; }

finish() {
    heading total
    echo "$passed passed, $failed failed"
    exit $((failed > 0))
}

# CPU-bound tests: one worker per core.
run_pytest() { "$BIN/python" -m pytest -q -p no:cacheprovider "$@"; }

# Tests with real processes. They spend much of their time waiting, so they get three workers
# (WORKERS overrides that). A busy machine can make them miss a timeout, so up to five are retried
# once, with the first failure shown. A consistency violation found by a chaos run is never retried.
run_pytest_with_processes() {
    run_pytest -n "${WORKERS:-3}" --durations=25 --reruns 1 --max-suite-reruns 5 \
        --rerun-show-tracebacks --rerun-except illegal --rerun-exclude-path tests/property \
        --rerun-exclude-path tests/simulation --rerun-exclude-path tests/fuzz "$@"
}

# -- System packages. They are installed only when running as root on Debian or a derivative.

can_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }

apt_updated=
apt_update() { [ -n "$apt_updated" ] || { apt-get update -qq && apt_updated=yes; }; }

apt_install() {
    apt_update && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@" >/dev/null
}

# Debian's prometheus package would start a server, so extract only the program that we need.
install_promtool() {
    apt_update && mkdir "$SCRATCH/prometheus" && (
        cd "$SCRATCH/prometheus" && apt-get download -qq prometheus 2>/dev/null &&
            dpkg-deb --extract prometheus_*.deb . && install usr/bin/promtool /usr/local/bin/
    )
}

# Without this setting, Debian's postgresql package would create a database and start a server.
install_postgresql() {
    apt_install postgresql-common &&
        echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf &&
        apt_install postgresql
}

# etcd 3.4 to compare against, and promtool to check the alerting rules.
install_gate_tools() {
    can_install || return 0
    python3 -c 'import ensurepip' 2>/dev/null || apt_install python3-venv
    { command -v etcd && command -v etcdctl; } >/dev/null || apt_install etcd-server etcd-client
    command -v promtool >/dev/null || install_promtool
}

# debootstrap for the containers' base image, a C compiler for disk fault injection, Go with etcd's
# client, Chromium for the console, and Patroni with PostgreSQL.
install_extended_tools() {
    can_install || return 0
    install_gate_tools
    command -v debootstrap >/dev/null || apt_install debootstrap
    command -v cc >/dev/null || apt_install gcc libc6-dev
    command -v go >/dev/null || apt_install golang-go
    [ -d /usr/share/gocode/src/go.etcd.io/etcd/clientv3 ] || apt_install golang-etcd-server-dev
    command -v chromedriver >/dev/null || apt_install chromium chromium-driver
    command -v patroni >/dev/null || apt_install patroni python3-etcd
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || install_postgresql
}

# Debian does not package kube-apiserver, but conda-forge does. The tests read KUBE_APISERVER.
install_kube_apiserver() {
    local prefix="$PWD/build/kubernetes"
    [ -z "${KUBE_APISERVER:-}" ] || return 0
    if [ ! -x "$prefix/bin/kube-apiserver" ]; then
        command -v micromamba >/dev/null || return 0
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge --no-deps \
            'kubernetes-server>=1.30' >/dev/null || return
    fi
    export KUBE_APISERVER="$prefix/bin/kube-apiserver"
}

# conda_program PROGRAM PACKAGE: put a program that Debian does not package on the PATH.
conda_program() {
    local prefix="$PWD/build/$1"
    ! command -v "$1" >/dev/null || return 0
    if [ ! -x "$prefix/bin/$1" ]; then
        command -v micromamba >/dev/null || return 0
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$2" \
            >/dev/null || return
    fi
    export PATH="$PATH:$prefix/bin"
}
