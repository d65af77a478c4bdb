name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    # The slow tests need Debian's packages. Without an init, killed processes would stay as zombies.
    container:
      image: python:3.15-bookworm
      options: --init --shm-size 2g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests check out earlier releases.
          persist-credentials: false
      - name: Let the container's user read the history
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Run the make targets of .ci/run
        run: .ci/run
