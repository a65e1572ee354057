name: Cache
description: Restore the compiled dependencies of the tests, and the downloads of cargo, npm and pip. Install the toolchains first
inputs:
  save:
    description: Whether to save the cache when the job ends
    default: "false"
runs:
  using: composite
  steps:
    - uses: Swatinem/rust-cache@779680da715d629ac1d338a641029a2f4372abb5 # v2.8.2
      with:
        shared-key: test
        save-if: ${{ inputs.save }}
        cache-directories: |
          ~/.npm
          ~/.cache/pip
