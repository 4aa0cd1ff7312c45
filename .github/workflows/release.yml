name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  # The results are unsigned: the release key stays in its engine. See CONTRIBUTING.md.
  packages:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      # Profiling for the optimized proxy runs engines.
      options: --init
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/tools
      - run: cargo xtask dist --arm64
      # For the C library of the arm64 images.
      - run: dpkg --add-architecture arm64 && apt-get update
      - run: cargo xtask images --architecture arm64 && mv target/images target/images-arm64
      - run: cargo xtask images
      - uses: actions/upload-artifact@v6
        with:
          name: hsm-proxy-${{ github.ref_name }}
          path: |
            target/dist
            target/images*/*.tar
            target/images*/base
          if-no-files-found: error
