name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    name: Gate (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # As root, the script installs the system packages it needs, and tests can mount small disks.
      - run: sudo env "PATH=$PATH" .ci/run

  wheels:
    name: Wheels (${{ matrix.runner }})
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pipx run 'cibuildwheel>=3.2,<4' --output-dir build/wheels
      - if: matrix.runner == 'ubuntu-24.04' # One wheel fits every platform.
        run: pipx run build --outdir build/wheels esker-client
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.runner }}
          path: build/wheels

  tier:
    name: ${{ matrix.tier }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # Fresh seeds fail for bugs that a change has not caused, so they stay out of pull requests.
        tier: >-
          ${{ fromJSON(github.event_name == 'pull_request'
          && '["test-all"]'
          || '["test-all", "docker", "compiled", "explore", "mutants"]') }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests run the baseline commit.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # For kube-apiserver, Helm, SeaweedFS and Vault.
      - uses: mamba-org/setup-micromamba@v2
      - name: Download the official release of etcd
        env:
          GH_TOKEN: ${{ github.token }}
          RELEASE: v3.7.5
        run: |
          cd "$RUNNER_TEMP"
          name=etcd-$RELEASE-linux-amd64
          gh release download "$RELEASE" --repo etcd-io/etcd --pattern "$name.tar.gz" --pattern SHA256SUMS
          sha256sum --check --ignore-missing SHA256SUMS
          tar -xzf "$name.tar.gz"
          echo "ETCD_BIN=$PWD/$name" >>"$GITHUB_ENV"
      - run: sudo env "PATH=$PATH" "ETCD_BIN=$ETCD_BIN" make ${{ matrix.tier }}
      - name: Check the responses that were recorded for machines without etcd 3.7
        if: matrix.tier == 'test-all'
        run: >-
          sudo env -u ETCD_BIN "PATH=$PATH" .ci/tier compat
          -k 'test_etcdctl or go_client or python_clients or random_requests'
      - if: failure() && matrix.tier == 'explore'
        uses: actions/upload-artifact@v4
        with:
          name: explore
          path: build/explore
