#!/bin/sh
# Keeps the last valid engine.toml in the volume `state`, so that the engines start after a typo.
#
#   engine.sh check   fails if the file is invalid
#   engine.sh run     runs the engines with the file, or else with its last valid version
set -eu
valid=/var/lib/hsm-engine/last-valid.toml
# Prefers the original, so that a reload sees edits.
config=/etc/hsm/engine.toml
[ -r $config ] || config=/files/engine.toml

without_layout() {
    sed "s/#.*//; s/[[:space:]]//g; s/'/\"/g; s/=/ = /" "$1"
}

# matches FILE PATTERN. An array may span lines.
matches() {
    without_layout "$1" | sed -n 'H; $ { x; s/\n//g; p; }' | grep -qE "$2"
}

# keeps KEY PATTERN RULE. Fails if the last valid file matches the pattern, and the new one doesn't.
keeps() {
    if matches $valid "$2" && ! matches $config "$2"; then
        without_layout $config | grep -n "^$1" || :
        echo "In engine.toml, $1 must $3."
        return 1
    fi
}

is_valid() {
    if [ -e $valid ]; then
        [ "$(cat $config)" != "$(cat $valid)" ] || return 0
        # `hsm-engine check` accepts a new, empty directory.
        directory='^ *(state|socket)-dir'
        before=$(without_layout $valid | grep -E "$directory")
        if without_layout $config | grep -nE "$directory" | grep -vF "$before"; then
            echo "This line of engine.toml must not change, because it names a volume."
            return 1
        fi
        # It also knows nothing of the proxy, and expects a service manager to pass the secret.
        keeps socket-access 'socket-access = "group"' 'stay "group", for the proxy' &&
            keeps allow-uids 'allow-uids = \[([0-9]+,)*990[],]' "list the proxy's user, 990" &&
            keeps unseal-file 'unseal-file = |unseal = "(custodians|device)"' 'name the secret' ||
            return
    fi
    hsm-engine check --config $config
}

if is_valid; then
    # A full disk must not keep the engines from starting. This runs as two users.
    new=$valid.$1
    (umask 027 && cat $config >"$new" && sync "$new" && mv "$new" $valid) || [ "$1" = run ]
elif [ "$1" = check ]; then
    echo "engine.toml is rejected. Fix it, and run this again."
    exit 64
elif [ -e $valid ]; then
    echo "engine.toml is rejected, so the engines use its last valid version."
    config=$valid
fi
[ "$1" = check ] || exec hsm-engine run --config $config
