#!/bin/sh
# Prepares new namespaces for a container runtime, and writes wrappers to ./bin. $TOOLS/containerd
# has the unpacked Debian packages. Nothing here has an effect outside the namespaces.
set -eu
# The runtimes trust their network, and rewrite its firewall.
[ -z "$(ip -oneline address)" ] || { echo "this is not a new network namespace" >&2 && exit 1; }
ip link set lo up
for directory in /run /var/lib /var/log; do mount -t tmpfs tmpfs $directory; done
# Cgroups belong to the whole machine, so containers get none, and have no resource limits.
for directory in $(findmnt --raw --noheadings --output TARGET --submounts /sys/fs/cgroup); do
    mount -o remount,bind,ro "$directory"
done
# So do the kernel's settings, except for the network's. containerd would create /opt/containerd.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /opt /opt
for directory in /proc/sys /sys /opt; do mount -o remount,bind,ro $directory; done
# unshare has made all mounts private, so they are shared only with containers.
mount --make-rshared /

mkdir bin
for name in iptables iptables-save iptables-restore ip6tables ip6tables-save ip6tables-restore; do
    ln -s "$TOOLS/containerd/usr/sbin/xtables-legacy-multi" bin/$name
done
# In rootless mode, runc accepts read-only cgroups unless the container asks for one.
cat >bin/runc <<EOT
#!/bin/sh -e
previous=
for argument; do
    if [ "\$previous" = --bundle ]; then
        config=\$(jq 'del(.linux.cgroupsPath, .linux.resources)' "\$argument/config.json")
        printf %s "\$config" >"\$argument/config.json"
    fi
    previous=\$argument
done
exec '$TOOLS/containerd/usr/sbin/runc' --rootless=true "\$@"
EOT
chmod +x bin/runc
