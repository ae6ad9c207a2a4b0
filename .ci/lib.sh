# Shared by the scripts in this folder. The caller sets BIN to the bin/ directory
# of a virtual environment and SCRATCH to a temporary directory.
# shellcheck shell=bash

passed=0
failed=0
skipped=0

# These would turn comparisons off, or select other tests.
unset ESKER_REWRITE_TRACES PYTEST_ADDOPTS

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
    skipped=$((skipped + $(summary_count skipped)))
}

summary_count() { tail -n 1 "$SCRATCH/output" | grep -oE "[0-9]+ $1" | grep -oE '[0-9]+' || echo 0; }

finish() {
    heading total
    [ "$skipped" = 0 ] || echo "$skipped skipped, for the reasons above"
    echo "$passed passed, $failed failed"
    exit $((failed > 0))
}

enter_copy() {
    mkdir "$SCRATCH/tree" &&
        tar -c --exclude=./{.venv,build,data,'*.egg-info','.*_cache'} . | tar -xC "$SCRATCH/tree" &&
        cd "$SCRATCH/tree" || return
}

# CPU-bound tests: one worker per core.
run_pytest() { "$BIN/python" -m pytest -q -p no:cacheprovider "$@"; }

# Tests with real processes spend much of their time waiting, so they get four workers (WORKERS
# overrides that). Nothing is retried: a consensus bug shows as a test that fails now and then.
run_pytest_with_processes() { run_pytest -n "${WORKERS:-4}" --durations=15 "$@"; }

# run_tiers TIER... [-- PYTEST_ARGUMENT...]: a skip is a failure unless its reason matches ALLOW_SKIP
# or asks for ETCD_BIN.
run_tiers() {
    local options=(--fail-on-skip --allow-skip "ETCD_BIN${ALLOW_SKIP:+|$ALLOW_SKIP}")
    while [ $# -gt 0 ] && [ "$1" != -- ]; do
        options+=(--tier "$1")
        shift
    done
    run_pytest_with_processes "${options[@]}" "${@:2}"
}

# -- Tools. Debian packages are installed only when running as root on Debian or a derivative, and
# conda-forge's only if micromamba is available. The tests that need a missing one are skipped.

can_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }

apt_updated=
apt_update() { [ -n "$apt_updated" ] || { apt-get update -qq && apt_updated=yes; }; }

apt_install() {
    apt_update && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@" >/dev/null
}

# Debian's prometheus package would start a server, so extract only the programs that we need.
install_prometheus() {
    apt_update && mkdir "$SCRATCH/prometheus" && (
        cd "$SCRATCH/prometheus" && apt-get download -qq prometheus 2>/dev/null &&
            dpkg-deb --extract prometheus_*.deb . && install usr/bin/prom{etheus,tool} /usr/local/bin/
    )
}

# Without this setting, Debian's postgresql package would create a database and start a server.
install_postgresql() {
    apt_install postgresql-common &&
        echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf &&
        apt_install postgresql
}

# debian PROGRAM PACKAGE...: install the packages unless the program is on the PATH.
debian() { command -v "$1" >/dev/null || ! can_install || apt_install "${@:2}"; }

# conda PROGRAM PACKAGE [OPTION...]: put a program that Debian does not package on the PATH.
conda() {
    local prefix="$PWD/build/$1"
    ! command -v "$1" >/dev/null || return 0
    if [ ! -x "$prefix/bin/$1" ]; then
        command -v micromamba >/dev/null || return 0
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "${@:2}" \
            >/dev/null || return
    fi
    export PATH="$PATH:$prefix/bin"
}

install_compiler() { debian cc gcc libc6-dev && debian python3-config python3-dev; }

install_etcd() { debian etcd etcd-server && debian etcdctl etcd-client; }

# Encrypted files must open without esker. The manual rotates the audit log with logrotate.
install_file_tools() { debian age age && debian zstd zstd && debian logrotate logrotate; }

# tests/unit/objects reads the descriptors that the program embeds until 1.34.
install_kube_apiserver() {
    [ -z "${KUBE_APISERVER:-}" ] || return 0
    conda kube-apiserver 'kubernetes-server>=1.30,<1.35' --no-deps || return
    KUBE_APISERVER=$(command -v kube-apiserver || true)
    export KUBE_APISERVER
}

# One test switches a running etcd cluster to esker.
install_gate_tools() {
    install_etcd || return
    python3 -c 'import ensurepip' 2>/dev/null || ! can_install || apt_install python3-venv
}

# The C compiler builds the library that injects disk faults, and Prometheus runs the alerts.
# etcd writes the files that the adoption tests start from.
install_system_tools() {
    install_compiler && install_etcd && install_file_tools || return
    hash prometheus promtool 2>/dev/null || ! can_install || install_prometheus
}

# This MinIO release is stricter about checksums than later ones.
install_minio() { conda minio 'minio-server=2024.12.*'; }

# Django 6 needs a later Python than the oldest that esker supports. The other Django tests run in
# the virtual environment, on the backport django-tasks.
install_django() {
    [ -z "${DJANGO_PYTHON:-}" ] || return 0
    command -v micromamba >/dev/null || return 0
    local prefix="$PWD/build/django"
    [ -x "$prefix/bin/python" ] ||
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge python=3.12 pip \
            >/dev/null || return
    "$prefix/bin/python" -m pip install --quiet 'django>=6.1' gunicorn 'psycopg[binary]' \
        pytest-django sentry-sdk --editable '.[django]' || return
    export DJANGO_PYTHON="$prefix/bin/python"
}

install_compat_tools() {
    install_django || return
    install_etcd && install_kube_apiserver && conda weed seaweedfs && conda vault vault &&
        install_minio && debian haproxy haproxy && debian caddy caddy &&
        debian nginx nginx-light &&
        debian go golang-go && debian patroni patroni python3-etcd || return
    can_install || return 0
    [ -d /usr/share/gocode/src/go.etcd.io/etcd/clientv3 ] || apt_install golang-etcd-server-dev ||
        return
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || install_postgresql
}

install_deploy_tools() {
    install_compiler && install_etcd && install_file_tools && install_kube_apiserver &&
        conda helm kubernetes-helm &&
        debian chromedriver chromium chromium-driver && debian systemd-analyze systemd
}

# debootstrap builds the containers' base image.
install_docker_tools() {
    install_compiler && install_etcd && conda helm kubernetes-helm && debian debootstrap debootstrap
}

# kubeadm comes with the API server.
install_kubeadm_tools() {
    conda kubeadm 'kubernetes-server>=1.31,<1.35' && conda kubectl kubernetes-client &&
        conda helm kubernetes-helm && conda coredns coredns && debian debootstrap debootstrap &&
        debian ip iproute2 && debian openssl openssl && install_minio
}
