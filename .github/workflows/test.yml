name: Test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests install Debian packages, and create cgroups, mounts and network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      # A container engine cannot keep its layers on the container's own overlay file system.
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - uses: ./.github/actions/cache
        with:
          save: ${{ github.ref == 'refs/heads/main' }}
      - name: Let git read the checkout, which another user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test
