#!/bin/sh
# Boots a simulated machine with systemd as PID 1. Runs in new mount, PID, network, IPC, UTS and
# cgroup namespaces.
# usage: boot.sh FOLDER, which has etc/ (a copy of /etc), programs/, libraries/ and units/
set -eu
folder=$1
mount --make-rprivate /
mount --bind "$folder/etc" /etc
mount --bind "$folder/programs" /usr/local/bin
mount --bind "$folder/libraries" /usr/local/lib
echo "$folder" >/etc/machine-folder
install "${0%/*}/init.sh" "$folder/init"
mount --bind "$folder/init" /lib/systemd/systemd-shutdown
for own in /run /var/lib /var/log /root /media; do
    mount -t tmpfs tmpfs "$own"
done
mount -t sysfs sysfs /sys
if [ -d /sys/fs/cgroup ] && grep -qw 'name=systemd' /proc/1/cgroup; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mkdir /sys/fs/cgroup/systemd /sys/fs/cgroup/unified
    mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
    mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified
else
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
fi
ip link set lo up
# systemd passes credentials through mounts that must propagate out of a private namespace.
mount --make-rshared /
exec /lib/systemd/systemd-shutdown
