#!/bin/sh
# Gives a simulated machine its own cgroups. In shared ones, a systemd that stops a service removes
# the cgroup in which another one is starting it, and all machines share each unit's limits.
# Runs in new mount and cgroup namespaces, so the cgroups are below those of the test.
# usage: cgroups.sh FOLDER COMMAND... runs the command in them; cgroups.sh FOLDER removes them
set -eu
mounted=$1/cgroup
own=$mounted/machine${1##*/}
shift
mkdir -p "$mounted"
for hierarchy in $(cut -d: -f1,2 /proc/self/cgroup); do
    case ${hierarchy#*:} in
    '') mount -t cgroup2 cgroup2 "$mounted" ;;
    name=systemd) mount -t cgroup -o none,name=systemd cgroup "$mounted" ;;
    pids | devices) mount -t cgroup -o "${hierarchy#*:}" cgroup "$mounted" ;;
    *) continue ;;
    esac
    if [ $# -gt 0 ]; then
        mkdir "$own"
        echo 0 >"$own/cgroup.procs"
    else
        find "$own" -type d -delete || true
    fi
    umount "$mounted"
done
[ $# -eq 0 ] || exec unshare --cgroup "$@"
