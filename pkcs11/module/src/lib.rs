//! `libhsm_pkcs11.so`: the functions of PKCS#11 2.40, 3.0 and 3.2.
//!
//! This crate reads and writes the callers' memory; what the functions do is in `hsm-pkcs11-core`.
//!
//! * `export`: the one wrapper around all functions
//! * `functions`: the functions, by subject; they contain no `unsafe`
//! * `arguments`: what the pointers of callers lead to
//! * `interfaces`: the lists of functions that callers fetch first
//! * `bindings`: detects language bindings that would lose a generated AES-GCM IV
//! * `fork`: keeps the tables whole in forked processes

mod arguments;
mod bindings;
mod export;
mod fork;
mod functions;
mod interfaces;
mod rights;

use hsm_pkcs11_core::Module;

/// What all threads of the process share.
static MODULE: Module = Module::new();
