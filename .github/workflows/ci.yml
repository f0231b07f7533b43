name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"

permissions:
  contents: read

jobs:
  nox:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        sessions:
          - lint typing layers docs wheel workflow
          - tests-3.11
          - tests-3.12
          - tests-3.13
          - tests-3.14
          - tests-3.15
          - oldest
          - deep
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - uses: mamba-org/setup-micromamba@v2
      - run: source .ci/install-servers && uv run --group tools nox -s ${{ matrix.sessions }}

  weekly:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        sessions:
          - newest servers mutation
          - coverage
          - chaos
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - uses: mamba-org/setup-micromamba@v2
      - name: Install a supported etcd, because long chaos runs can trigger the bugs of older ones
        if: matrix.sessions == 'chaos'
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          mkdir "$RUNNER_TEMP/etcd"
          gh release download v3.5.30 --repo etcd-io/etcd --pattern '*-linux-amd64.tar.gz' --output - |
            tar --extract --gzip --strip-components=1 --directory "$RUNNER_TEMP/etcd"
          echo "$RUNNER_TEMP/etcd" >>"$GITHUB_PATH"
      - run: source .ci/install-servers && uv run --group tools nox -s ${{ matrix.sessions }}
