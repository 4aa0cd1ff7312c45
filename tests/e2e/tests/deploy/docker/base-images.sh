#!/bin/sh
# Makes the root file systems debian.tar and rust.tar, unless they are up to date. They stand in for
# the images that docker/Dockerfile pulls, and contain everything that the build would download.
# usage: base-images.sh REPOSITORY DIRECTORY
set -eu
mkdir -p "$2"
cd "$2"
if [ -e rust.tar ] && [ -z "$(find "$1/Cargo.lock" -newer rust.tar)" ]; then exit; fi
rm -rf debian.tar rust.tar rust

# shellcheck disable=SC2016 # mmdebstrap sets $1
unshare --mount mmdebstrap --quiet --variant=apt --include=ca-certificates \
    --customize-hook=': >"$1/etc/apt/sources.list"; : >"$1/etc/resolv.conf"' bookworm debian.tar

# The real image has these packages too, among many others.
unshare --mount mmdebstrap --quiet --variant=extract \
    --include=base-files,coreutils,dash,g++,gcc,libc6-dev,make bookworm rust
ln -s gcc rust/usr/bin/cc
ln -s g++ rust/usr/bin/c++
cargo fetch --quiet --locked --manifest-path "$1/Cargo.toml"
sysroot=$(rustc --print sysroot)
registry=${CARGO_HOME:-$HOME/.cargo}/registry
mkdir -p rust/usr/local rust/root/.cargo/registry
cp -a "$sysroot/bin" "$sysroot/lib" rust/usr/local
cp -a "$registry/cache" "$registry/index" rust/root/.cargo/registry
# An optimized build takes several times as long.
cat >rust/root/.cargo/config.toml <<EOT
net.offline = true
build.jobs = ${CARGO_BUILD_JOBS:-$(nproc)}
[profile.release]
opt-level = 0
lto = "off"
package.argon2.opt-level = 3
package.blake2.opt-level = 2
package.hsm-engine.opt-level = 0
package.hsm-proxy.opt-level = 0
package.hsm-proxy-config.opt-level = 0
EOT
echo root:x:0:0::/root:/bin/sh >rust/etc/passwd
tar --create --file rust.tar.new --directory rust .
mv rust.tar.new rust.tar
rm -r rust
