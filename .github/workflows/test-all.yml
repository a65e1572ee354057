# `make test-all`, with one job for each part of scripts/test.
name: Test all

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: List the parts
        id: list
        shell: bash
        run: |
          list=$(scripts/test --list)
          parts=$(jq --raw-input --null-input --compact-output '[inputs | split(" ")[0]]' <<<"$list")
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The same container as in test.yml.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The part `upgrade` builds the previous release's commit.
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
      # Only test.yml saves the cache, because a single part may build few of the dependencies.
      - uses: ./.github/actions/cache
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Let git read the checkout, which another user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/test --all "$PART"
        env:
          PART: ${{ matrix.part }}
