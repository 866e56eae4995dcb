# Runs each suite of tests/suites.mk once a week.
name: Suites

on:
  schedule:
    - cron: "43 3 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        include:
          - {suite: kafka-clients, packages: default-jdk-headless maven golang nodejs npm kcat}
          - {suite: kafka-differential, packages: default-jdk-headless maven}
          - {suite: pulsar-clients, packages: default-jdk-headless maven golang}
          - {suite: pulsar-differential, packages: default-jdk-headless maven}
          - {suite: gateway-clients, packages: golang nodejs npm haproxy}
          - {suite: celery, options: WORKERS=100}
          - {suite: celery-programs, packages: redis-server}
          - {suite: pulsar-admin, packages: default-jdk-headless maven}
          - {suite: kubernetes, packages: bubblewrap}
          - {suite: packaging, packages: debootstrap systemd-container docker.io docker-registry}
          - {suite: extras}
          - {suite: seaweedfs}
          - {suite: windows, packages: wine wine64 binutils-mingw-w64-x86-64}
          - {suite: lake-engines, packages: default-jdk-headless maven}
          - {suite: spark-flink, packages: default-jdk-headless maven}
          - {suite: random-queries}
          - {suite: full-size}
          - {suite: soak, options: TOPICS=500}
          - {suite: planted}
          - {suite: fuzz}
          - {suite: mirror}
          - {suite: migrations}
          - {suite: geo-roles}
          - {suite: disks, packages: e2fsprogs xfsprogs eatmydata}
    # The tests use Debian's packages, create network namespaces and mount small file systems.
    container:
      image: debian:12
      options: --privileged --init
    steps:
      - run: |
          apt-get update -qq
          apt-get install -y -qq ca-certificates curl git make openssl procps python3 systemd
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # The compatibility tests run released commits.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run suite
        env:
          SUITE: ${{ matrix.suite }}
          PACKAGES: ${{ matrix.packages }}
          OPTIONS: ${{ matrix.options }}
