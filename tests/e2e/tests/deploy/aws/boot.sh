#!/bin/sh
# Boots an instance in new namespaces: systemd in DEBIAN, with all changes in FOLDER/disk.
# usage: boot.sh DEBIAN FOLDER
set -eu
cd "$2"
id=${2##*/}
mkdir -p disk work root cgroup
mount -t overlay -o "lowerdir=$1,upperdir=disk,workdir=work" overlay root
# Each systemd needs its own cgroup, or it would adopt the other instances' services.
mount -t cgroup2 cgroup2 cgroup
mkdir "cgroup/$id"
echo 0 >"cgroup/$id/cgroup.procs"
cd root
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do cp -a /dev/$device dev; done
ln -s pts/ptmx dev/ptmx
mkdir -p old var/lib/cloud/data etc/systemd/system/service.d
echo "$id" | tee etc/hostname >var/lib/cloud/data/instance-id
printf '[Service]\nStandardOutput=append:/var/log/services\n' >etc/systemd/system/service.d/log.conf
# The real AWS CLI, pointed at the mock. It must never query the instance metadata service.
cat >usr/local/bin/aws <<'END'
#!/bin/sh
export AWS_EC2_METADATA_DISABLED=true AWS_ACCESS_KEY_ID=mock AWS_SECRET_ACCESS_KEY=mock
exec /usr/bin/aws --endpoint-url http://10.77.0.1:4566 "$@"
END
chmod +x usr/local/bin/aws
until ip route | grep -q 10.77.0.0/16; do sleep 0.1; done
pivot_root . old
exec /usr/bin/env -i PATH=/usr/sbin:/usr/bin container=test unshare --cgroup sh -ec '
    umount --lazy /old
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount --make-rshared /
    exec /lib/systemd/systemd --system --unit=multi-user.target --show-status=no'
