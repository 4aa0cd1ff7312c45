#!/bin/sh
# Builds an image from local programs, their libraries and the files in docker/image, as an archive
# for `docker load` and `ctr images import`.
# usage: image.sh ARCHIVE REFERENCE USER COMMAND PROGRAM...
# With COMMAND_FIELD=Entrypoint, a container's arguments follow COMMAND instead of replacing it.
set -eu
archive=$1 reference=$2 user=$3 command=$4
shift 4
shipped=$(dirname "$0")/../../../../docker/image
umask 022
mkdir -p "$archive.d/root/etc" "$archive.d/root/usr/bin"
cd "$archive.d/root"
ln -s usr/bin bin
install -m 644 "$shipped/passwd" "$shipped/group" etc
grep -v '^#' "$shipped/directories" | while read -r path mode uid gid; do
    install -d -m "$mode" -o "$uid" -g "$gid" "$path"
done
for program; do
    # Symbols are half of a debug program, and the runtime copies and hashes each byte repeatedly.
    install --strip "$program" usr/bin
    for library in $(ldd "$program" 2>/dev/null | grep -o '/[^ ]*'); do
        install -D "$library" ".$library"
    done
done
if [ -e usr/bin/busybox ]; then
    for name in $(usr/bin/busybox --list); do
        [ -e "usr/bin/$name" ] || ln -s busybox "usr/bin/$name"
    done
fi
cd ..
tar --create --file layer.tar --directory root .
jq --null-input --arg user "$user" --arg command "$command" --arg field "${COMMAND_FIELD:-Cmd}" \
    --arg architecture "$(dpkg --print-architecture)" \
    --arg layer "sha256:$(openssl dgst -sha256 -r layer.tar | cut -c-64)" \
    '{os: "linux", $architecture, rootfs: {type: "layers", diff_ids: [$layer]},
      config: {User: $user, ($field): ($command | split(" ")), Env: ["PATH=/usr/bin"]}}' \
    >config.json
jq --null-input --arg reference "$reference" \
    '[{Config: "config.json", RepoTags: [$reference], Layers: ["layer.tar"]}]' >manifest.json
tar --create --file "$archive" manifest.json config.json layer.tar
rm -r "$archive.d"
