#!/bin/sh
# Makes a Debian 12 with those programs of Debian's image for EC2 that the template relies on. Its
# only source of packages is a folder with etcd, because the test's machines reach no mirror.
# usage: debian.sh ROOT
set -eu
root=$1.unfinished
rm -rf "$root"
unshare --mount mmdebstrap --quiet --variant=minbase \
    --include=systemd,init-system-helpers,awscli,ca-certificates,curl,openssl,iproute2,procps \
    --customize-hook='chroot "$1" apt-get install -qq --download-only --no-install-recommends \
        etcd-server etcd-client adduser logrotate' \
    --customize-hook='mkdir "$1/srv/mirror"; mv "$1"/var/cache/apt/archives/*.deb "$1/srv/mirror"' \
    bookworm "$root"
(cd "$root/srv/mirror" && apt-ftparchive packages . >Packages)
echo 'deb [trusted=yes] file:/srv/mirror ./' >"$root/etc/apt/sources.list"
: >"$root/etc/resolv.conf"
# The kernel is shared with the host, so disable the units that would configure it.
rm -r "$root"/lib/systemd/system/*.wants "$root"/etc/systemd/system/*.wants
mv "$root" "$1"
