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
    timeout-minutes: ${{ matrix.stage == 'full' && 300 || 60 }}
    strategy:
      fail-fast: false
      matrix:
        # Every night, and on request, `make test-full` runs the long tests as well. See also suites.yaml.
        stage: >-
          ${{ fromJSON(contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name)
          && '["full"]' || '["unit", "integration", "timed"]') }}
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
      - run: .ci/run ${{ matrix.stage }}

  client:
    name: client on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2025, macos-15]
    env:
      MAGNETAR_SERVER: 127.0.0.1:7650
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install . pytest
      - if: runner.os == 'macOS'
        name: Start a server
        run: |
          python -m venv "$RUNNER_TEMP/server"
          "$RUNNER_TEMP/server/bin/pip" install '.[server]'
          nohup "$RUNNER_TEMP/server/bin/magnetar" standalone --data-dir "$RUNNER_TEMP/data" >server.log 2>&1 &
      # The server does not run on Windows. WSL 1 shares the network of its host.
      - if: runner.os == 'Windows'
        uses: Vampire/setup-wsl@v6
        with:
          distribution: Ubuntu-24.04
          wsl-version: 1
          additional-packages: python3-venv
      - if: runner.os == 'Windows'
        name: Install the server in WSL
        shell: wsl-bash {0}
        run: |
          python3 -m venv /opt/uv && /opt/uv/bin/pip install uv
          /opt/uv/bin/uv venv /opt/server && /opt/uv/bin/uv pip install --python /opt/server '.[server]'
      - name: Run the checks
        run: |
          if [ "$RUNNER_OS" = Windows ]; then
            MSYS_NO_PATHCONV=1 wsl --exec /opt/server/bin/magnetar standalone --data-dir /opt/data >server.log 2>&1 &
          fi
          for _ in $(seq 30); do magnetar topics list && break; sleep 2; done
          python -m pytest --noconftest -c tests/platforms/checks.ini tests/platforms/checks.py
      - if: failure()
        run: cat server.log
