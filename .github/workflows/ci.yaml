name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.stage == 'full' && 300 || 40 }}
    strategy:
      fail-fast: false
      matrix:
        # Every night, and on request, `make test-full` runs the long tests as well. See also suites.yaml.
        stage: >-
          ${{ fromJSON(contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name)
          && '["full"]' || '["unit", "integration", "system", "timed"]') }}
    # The tests use Debian's packages, create network namespaces and mount small file systems.
    container:
      image: debian:12
      options: --privileged --init
    steps:
      - run: |
          apt-get update -qq
          apt-get install -y -qq ca-certificates curl git make openssl procps python3 python3-venv systemd
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # The compatibility tests run released commits.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ matrix.stage }}
