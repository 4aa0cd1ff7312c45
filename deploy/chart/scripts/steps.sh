# shellcheck shell=sh
# Shared functions of cluster.sh and sites.sh. $SECRETS is a directory with one password per user.

# Runs a function until it succeeds, since engines, etcd and their clients start in any order.
repeat() {
    said_before='' pause=1
    while :; do
        # Not as a condition: the shell would ignore set -e in the function.
        set +e
        said=$(set -e && exec 2>&1; "$@")
        code=$?
        set -e
        [ -z "$said" ] || [ "$said" = "$said_before" ] || echo "$said"
        said_before=$said
        case $code in
        0) return ;;
        # Don't retry on bad arguments, data or passwords: six wrong passwords lock a user.
        2 | 65 | 66 | 77) exit $code ;;
        esac
        sleep $pause
        pause=$((pause < 5 ? pause + 1 : 5))
    done
}

# Aborts the current attempt of `repeat`.
wait_for() {
    echo "waiting for $*"
    exit 75
}

hsm_as() {
    user=$1
    shift
    hsm --user "$user" --password-file "$SECRETS/$user" "$@"
}

contains() {
    case $1 in *"$2"*) ;; *) return 1 ;; esac
}

# lacks USER user|key|object FIELD VALUE. An engine that does not answer ends the attempt.
lacks() {
    list=$(hsm_as "$1" --output json "$2" list) || {
        code=$?
        echo "$list"
        exit $code
    }
    ! contains "$list" "\"$3\":\"$4\""
}

scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT
