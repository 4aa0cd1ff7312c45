# Checks the ELF properties of the release binaries. The tests can't: they use another linker.
source ./steps.sh
for tarball in "$PACKAGES"/hsm_*.tar.gz; do
    tar -xf "$tarball" --strip-components=1 -C "$SCRATCH"
    for binary in "$SCRATCH"/bin/* "$SCRATCH"/lib/*.so; do
        readelf --wide --headers --dynamic --version-info "$binary" >"$SCRATCH/elf"
        newest=$( (echo "$GLIBC" && grep -oP 'GLIBC_\K[0-9.]+' "$SCRATCH/elf") | sort -V | tail -1)
        [ "$newest" = "$GLIBC" ]
        for hardened in 'Type: +DYN' GNU_RELRO BIND_NOW 'GNU_STACK.* RW '; do
            grep -Eq "$hardened" "$SCRATCH/elf"
        done
        not grep -E '\.symtab|\.debug_info|RUNPATH|TEXTREL' "$SCRATCH/elf"
        not grep -lF -e "${CARGO_HOME:-$HOME/.cargo}/" -e "${SCRATCH%/*}/" "$binary"
    done
    # See frontends/pkcs11/module/build.rs.
    readelf --wide --dynamic "$SCRATCH"/lib/*.so >"$SCRATCH/elf"
    grep -q NODELETE "$SCRATCH/elf"
    not grep -E 'FINI_ARRAY|STATIC_TLS' "$SCRATCH/elf"
    nm --dynamic --defined-only "$SCRATCH"/lib/*.so | not grep -v ' C_'
    echo "ok: ${tarball##*/}: stripped, hardened, for glibc $GLIBC"
done
