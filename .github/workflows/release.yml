# A tag vVERSION publishes the packages as a GitHub release, and the image in this repository's container registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  test-all:
    uses: ./.github/workflows/test-all.yml

  # This job uses no cache, so that the released binaries come from the sources alone.
  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      ARCH: ${{ matrix.arch }}
      OPTIMUS_MAINTAINER: ${{ vars.OPTIMUS_MAINTAINER }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check that the tag names the version in Cargo.toml
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/toolchains
      - name: Build the packages
        run: |
          binaries=$(scripts/package --build-only)
          scripts/package --binaries "$binaries" --out release
          install -D -t "dist/bin/$ARCH" "$binaries/optimus" "$binaries/optimus-runner"
      - name: Build the image
        run: |
          docker build --file packaging/docker/Dockerfile --target prebuilt --tag "optimus:$ARCH" .
          docker run --rm "optimus:$ARCH" version --client
          docker save --output "image-$ARCH.tar" "optimus:$ARCH"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.arch }}
          path: release
          if-no-files-found: error
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.arch }}
          path: image-${{ matrix.arch }}.tar
          if-no-files-found: error
      - name: Scan the image
        uses: aquasecurity/trivy-action@ed142fd0673e97e23eac54620cfb913e5ce36c25 # v0.36.0
        with:
          image-ref: optimus:${{ matrix.arch }}
          severity: HIGH,CRITICAL
          ignore-unfixed: true
          exit-code: "1"

  client:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: scripts/package-client --out release
      - run: scripts/packaging/smoke-test-client release
      - uses: actions/upload-artifact@v7
        with:
          name: packages-client-${{ matrix.runner }}
          path: release
          if-no-files-found: error

  # Only this job can write, and it runs no code from the repository or its dependencies.
  publish:
    needs: [test, test-all, build, client]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v8
      - name: Push the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "image-$arch/image-$arch.tar"
            docker tag "optimus:$arch" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Create the release
        run: |
          mkdir release
          for packages in packages-*; do cp "$packages"/* release/; done
          sort --unique --key 2 packages-*/SHA256SUMS >release/SHA256SUMS
          (cd release && sha256sum --check SHA256SUMS)
          prerelease=false
          if [[ $GITHUB_REF_NAME == *-* ]]; then prerelease=true; fi
          gh release create "$GITHUB_REF_NAME" release/* --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes --prerelease="$prerelease"
