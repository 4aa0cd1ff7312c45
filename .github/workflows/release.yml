# Publishes a tag. docs/internals/releases.md lists the steps that remain for the owner.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
concurrency: release-${{ github.ref_name }}
defaults:
  run:
    shell: bash

jobs:
  # This job runs the dependencies' code, so its token can only read.
  packages:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The check boots Debian with systemd-nspawn, which needs mounts, cgroups and a tmpfs in /run.
      options: --init --privileged --tmpfs /run --volume /tmp
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          # No pre-releases: GitHub would rename their files, which have a "~", unlike SHA256SUMS.
          if [[ ! $GITHUB_REF_NAME =~ ^v[0-9]+\.[0-9]+\.[0-9]+$ ]]; then
            echo "::error::The tag must have the form v1.2.3."
            exit 1
          fi
          version=${GITHUB_REF_NAME#v}
          expect() {
            sed 's/^ *image: .*\///' "$1" | grep -xF "$2" && return
            echo "::error::$1 lacks '$2'. Set the version, and tag that commit."
            exit 1
          }
          expect Cargo.toml "version = \"$version\""
          expect CHANGELOG.md "## $version"
          expect deploy/chart/Chart.yaml "version: $version"
          expect deploy/chart/Chart.yaml "appVersion: \"$version\""
          expect docker/compose.yaml "hsm-engine:$version"
          expect docker/compose.yaml "hsm-proxy:$version"
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask dist --arm64
      - run: cargo xtask dist --check --suite trixie
      # For the C library of the arm64 images.
      - run: dpkg --add-architecture arm64 && apt-get update
      - run: cargo xtask images --architecture arm64 && mv target/images target/images-arm64
      - run: cargo xtask images
      - uses: actions/upload-artifact@v7
        with:
          name: hsm-proxy-${{ github.ref_name }}
          path: |
            target/dist
            target/images
            target/images-arm64
          if-no-files-found: error
          overwrite: true

  # The release appears last, so this job can be repeated after a failure at any step.
  publish:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    env:
      GH_REPO: ${{ github.repository }}
      REGISTRY_HOST: ghcr.io
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Refuse to replace a published release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          draft=$(gh api --paginate "repos/$GH_REPO/releases" \
            --jq '.[] | select(.tag_name == env.GITHUB_REF_NAME) | .draft')
          if [[ $draft == *false* ]]; then
            echo "::error::$GITHUB_REF_NAME is already published. To change it, tag a new version."
            exit 1
          fi
          echo "HAS_DRAFT=$draft" >>"$GITHUB_ENV"
      - uses: actions/download-artifact@v8
        with:
          name: hsm-proxy-${{ github.ref_name }}
          path: target
      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          login=(login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY_HOST")
          buildah "${login[@]}" <<<"$TOKEN"
          helm registry "${login[@]}" <<<"$TOKEN"
          # Image names must be in lower case.
          echo "REGISTRY=$REGISTRY_HOST/${GH_REPO,,}" >>"$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      - name: Verify the packages
        run: |
          cd target/dist
          sha256sum --check --strict SHA256SUMS
          sha256sum -- * >../subjects
      - name: Push the images
        run: |
          cd target
          for layout in images/*/oci-layout; do
            name=$(basename "$(dirname "$layout")")
            index=$(buildah manifest create "$name")
            buildah manifest add "$index" "oci:images/$name:$VERSION"
            buildah manifest add "$index" "oci:images-arm64/$name:$VERSION"
            buildah manifest push --all --rm --format oci --digestfile digest \
              "$index" "docker://$REGISTRY/$name:$VERSION"
            echo "$(cut -d: -f2 digest)  $REGISTRY/$name" >>subjects
          done
      - name: Push the chart
        run: |
          sed -i "s|^  registry: localhost$|  registry: $REGISTRY|" deploy/chart/values.yaml
          grep -xF "  registry: $REGISTRY" deploy/chart/values.yaml
          cd target
          helm package ../deploy/chart
          # The chart has the name of an image, so it needs a path of its own.
          helm push "hsm-proxy-$VERSION.tgz" "oci://$REGISTRY/charts" 2>&1 | tee pushed
          digest=$(grep -oP '^Digest: sha256:\K\w+' pushed)
          echo "$digest  $REGISTRY/charts/hsm-proxy" >>subjects
      - id: provenance
        uses: actions/attest@v4
        with:
          subject-checksums: target/subjects
      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
          BUNDLE: ${{ steps.provenance.outputs.bundle-path }}
        run: |
          cp "$BUNDLE" target/dist/provenance.sigstore.json
          tag=$GITHUB_REF_NAME
          source=$GITHUB_SERVER_URL/$GH_REPO/blob/$tag
          if [ -z "$HAS_DRAFT" ]; then
            gh release create "$tag" --draft --verify-tag --title "$VERSION" --notes-file - <<END
          * [Security fixes, upgrade steps and changes]($source/CHANGELOG.md#${VERSION//./})
          * [Installing and verifying the packages]($source/docs/install.md#from-a-release)
          * [The images and the chart]($source/docs/deploy.md#images), in \`$REGISTRY\`
          END
          fi
          gh release upload "$tag" --clobber target/dist/*
          gh release edit "$tag" --draft=false
