//! Keeps AWS-LC's weak symbols from binding to the host's definitions.
//!
//! AWS-LC frees memory with jemalloc's `sdallocx` if the process has it. OpenSSL's provider loads
//! this library with `RTLD_DEEPBIND`, which binds `malloc` to glibc even then, so the host would
//! crash. The other hooks belong to the host's own AWS-LC or BoringSSL.
//!
//! The linker resolves a hidden weak symbol to null. Unlike an option such as
//! `-z nodynamic-undefined-weak`, this works with every linker, and spares glibc's weak symbols.

#![allow(unsafe_code, reason = "assembler directives, which emit no code")]

macro_rules! resolve_to_null {
    ($($symbol:literal),* $(,)?) => {
        core::arch::global_asm!($(concat!(".weak ", $symbol), concat!(".hidden ", $symbol)),*);
    };
}

// All uses of `WEAK_SYMBOL_FUNC` in AWS-LC. Only its FIPS build refers to the last.
resolve_to_null!(
    "sdallocx",
    "OPENSSL_memory_alloc",
    "OPENSSL_memory_free",
    "OPENSSL_memory_get_size",
    "OPENSSL_memory_realloc",
    "AWS_LC_fips_failure_callback",
);
