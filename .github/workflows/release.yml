# Pushing a tag such as v0.1.0 drafts a release with binaries, Debian packages and image archives.
# To push the images too, set the variable IMAGE_PREFIX (REGISTRY/OWNER) and the secrets
# REGISTRY_USER and REGISTRY_TOKEN.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/nightly.yml

  build:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      matrix:
        # The runner's glibc must not be newer than that of the base image.
        include:
          - { arch: amd64, runner: ubuntu-22.04 }
          - { arch: arm64, runner: ubuntu-22.04-arm }
    env:
      HIGUMA: target/release/higuma
      HIGUMA_TAG: ${{ github.ref_name }}-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: make package
      - name: Check that the tag matches the version
        run: test "v$("$HIGUMA" --version | awk '{ print $2 }')" = "$GITHUB_REF_NAME"
      - name: Archive the binary and the images
        run: |
          strip -o higuma "$HIGUMA"
          tar -czf "target/package/higuma-$HIGUMA_TAG.tar.gz" higuma LICENSE
          scripts/build-images
          docker save -o "target/package/higuma-images-$HIGUMA_TAG.tar" "higuma:$HIGUMA_TAG" "higuma-proxy:$HIGUMA_TAG"
      - uses: actions/upload-artifact@v4
        with:
          name: release-${{ matrix.arch }}
          path: target/package

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: release-*
          merge-multiple: true
      - name: Push the images
        if: vars.IMAGE_PREFIX != ''
        env:
          PREFIX: ${{ vars.IMAGE_PREFIX }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          docker login "${PREFIX%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_TOKEN"
          for archive in higuma-images-*.tar; do docker load -i "$archive"; done
          for image in "higuma:$GITHUB_REF_NAME" "higuma-proxy:$GITHUB_REF_NAME"; do
            for arch in amd64 arm64; do
              docker tag "$image-$arch" "$PREFIX/$image-$arch"
              docker push "$PREFIX/$image-$arch"
            done
            docker buildx imagetools create --tag "$PREFIX/$image" "$PREFIX/$image"-{amd64,arm64}
          done
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum higuma* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --notes 'See CHANGELOG.md.' higuma* SHA256SUMS
