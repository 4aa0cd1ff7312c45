# Runs a check in a copy of $DEBIAN, without a network and with systemd as PID 1.
# usage: boot.sh SCRIPT [ARGUMENT]
source ./steps.sh
root=$SCRATCH/root
cp -a "$DEBIAN" "$root"
cp -r . "$root/check"
container=(timeout 1800 systemd-nspawn --quiet --register=no --keep-unit --private-network
    --console=pipe --link-journal=no --directory="$root" --machine="hsm-check-$$"
    --bind-ro="$PACKAGES:/packages" --bind-ro="$UPGRADES:/upgrades" --capability=CAP_IPC_LOCK
    --system-call-filter='landlock_create_ruleset landlock_add_rule landlock_restrict_self')
if [ "$1" = without-systemd.sh ]; then
    exec "${container[@]}" --as-pid2 bash "/check/$1"
fi

cat >"$root/etc/systemd/system/check.service" <<END
[Unit]
SuccessAction=exit
FailureAction=exit

[Service]
Type=oneshot
Environment=HOME=/root
ExecStart=/bin/bash /check/$*
ExecStart=/bin/touch /passed
ExecStopPost=/bin/sh -c 'test -e /passed || journalctl --lines=30 --unit="hsm-*"'
StandardOutput=append:/check.log
END

boot() {
    rm -f "$root"/{passed,check.log}
    "${container[@]}" --boot -- --unit=check.service >"$SCRATCH/console" 2>&1 || true
    cat "$root/check.log" || cat "$SCRATCH/console"
    [ -e "$root/passed" ]
}

boot
if [ "$1" = second-boot.sh ]; then
    # This time, systemd starts all enabled units before the check.
    sed -i '/^\[Unit]/a Wants=multi-user.target\nAfter=multi-user.target' \
        "$root/etc/systemd/system/check.service"
    boot
fi
