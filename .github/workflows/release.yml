# Publishes a release when a version tag is pushed. docs/internals/building.md lists the variable and the secrets that it needs.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag and the settings before the long builds
        run: |
          fail() { echo "::error::$1"; exit 1; }
          version=${GITHUB_REF_NAME#v}
          grep -qxF "version = \"$version\"" Cargo.toml || fail "the version in Cargo.toml is not $version"
          grep -qxF "version: $version" deploy/helm/isobar/Chart.yaml || fail "the version of the chart is not $version"
          [[ $IMAGE_REPOSITORY == */* ]] || fail "set the repository variable IMAGE_REPOSITORY to REGISTRY/PATH"

  test:
    needs: check
    uses: ./.github/workflows/ci.yml

  dist:
    needs: check
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    # The binaries run on this Debian release and on systems with newer libraries.
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Trust the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make dist
      - name: Check that the tarball's binary reports this commit
        run: |
          tar --extract --file target/dist/isobar_*.tar.gz --directory /tmp
          "/tmp/isobar_${GITHUB_REF_NAME#v}_linux_$(dpkg --print-architecture)/isobar" --version | grep -F "$(git rev-parse HEAD | cut -c 1-7)"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: target/dist
          if-no-files-found: error

  compose:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the Dockerfile, and wait until the node is ready
        run: docker compose up --wait

  publish:
    needs: [test, dist, compose]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: dist
      - name: Verify and merge the files of both architectures
        run: |
          mkdir release
          for architecture in amd64 arm64; do
            (cd "dist/$architecture" && sha256sum --check SHA256SUMS)
            cp "dist/$architecture"/isobar* release
          done
          cd release && sha256sum isobar* >SHA256SUMS
      - name: Push the multi-architecture image
        env:
          USERNAME: ${{ secrets.REGISTRY_USERNAME || github.actor }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          image=$IMAGE_REPOSITORY:$version
          docker login "${IMAGE_REPOSITORY%%/*}" --username "$USERNAME" --password-stdin <<<"$PASSWORD"
          for architecture in amd64 arm64; do
            skopeo copy "oci-archive:release/isobar_${version}_$architecture.oci.tar" "docker://$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          flags=()
          if [[ $version == *-* ]]; then flags=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" release/* --repo "$GITHUB_REPOSITORY" --verify-tag "${flags[@]}" \
            --title "Isobar $version" \
            --notes "Image: \`$IMAGE_REPOSITORY:$version\`. [Changes]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
