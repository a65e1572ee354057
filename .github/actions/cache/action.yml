name: Cache
description: Restore the compiled dependencies of the tests, and the downloads of cargo, npm and pip. Install the toolchains first
inputs:
  save:
    description: Whether to save the cache when the job ends
    default: "false"
runs:
  using: composite
  steps:
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with:
        shared-key: test
        save-if: ${{ inputs.save }}
        cache-directories: |
          ~/.npm
          ~/.cache/pip
