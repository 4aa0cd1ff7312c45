#!/bin/sh
# Starts systemd as PID 1 of a simulated machine. This script also replaces systemd-shutdown, which
# systemd executes when it exits, so the machine then boots again with the same disks and network.
set -eu
[ $$ = 1 ] || exit
folder=$(cat /etc/machine-folder)
if [ -d /run/systemd ]; then
    # Some units leave processes behind. The test's own programs are in other cgroups.
    find /sys/fs/cgroup -path '*/system.slice/*' -name cgroup.procs -exec cat {} + |
        grep -vx 0 | xargs -r kill -KILL || true
    findmnt --list --noheadings --output TARGET | grep ^/run/ | xargs -r umount -lq || true
    find /run -xdev -mindepth 1 ! -name services.log -delete
    # Otherwise systemd mounts it later, which hides the directories in it.
    mkdir /run/lock && mount -t tmpfs tmpfs /run/lock
    systemd-tmpfiles --create --prefix=/run >>/run/services.log 2>&1 || true
fi
exec env -i PATH="$PATH" container=test SYSTEMD_LOG_TARGET=console \
    SYSTEMD_UNIT_PATH="/etc/systemd/system:/run/systemd/system:$folder/units" \
    /lib/systemd/systemd --system --unit=machine.target --show-status=no --log-level=warning
