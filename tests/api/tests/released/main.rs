//! A consumer of the released crates. If it no longer compiles, a released item has changed.
//!
//! CONTRIBUTING.md states the promise. The functions named `consumer` are compiled, but never run.

#![allow(
    dead_code,
    unused_imports,
    unused_qualifications,
    clippy::all,
    clippy::pedantic,
    clippy::restriction,
    clippy::use_self,
    reason = "code that only has to compile"
)]

/// Checks the argument types and the result type of a function.
macro_rules! call {
    ($($path:ident)::+ ($($argument:ty),*) -> $result:ty) => {
        let _: $result = $($path)::+($(crate::any::<$argument>()),*);
    };
}

/// Constructs a struct or a variant from exactly these fields.
macro_rules! literal {
    ($($path:ident)::+ { $($field:tt: $kind:ty),* }) => {
        let _ = $($path)::+ { $($field: crate::any::<$kind>()),* };
    };
}

/// Constructs a struct with the update syntax.
macro_rules! update {
    ($($path:ident)::+ { $($field:tt: $kind:ty),* }) => {
        let _ = $($path)::+ { $($field: crate::any::<$kind>(),)* ..crate::any() };
    };
}

/// Reads the fields of a struct.
macro_rules! fields {
    ($($path:ident)::+ { $($field:tt: $kind:ty),* }) => {
        let value = crate::any::<$($path)::+>();
        $(let _: &$kind = &value.$field;)*
    };
}

/// Matches an enum without a wildcard arm.
macro_rules! exhaustive {
    ($kind:path: $($variant:ident),*) => {{
        use $kind as Matched;
        match crate::any::<Matched>() {
            $(Matched::$variant { .. } => {})*
        }
    }};
}

/// Checks that a type implements traits of the standard library.
macro_rules! implements {
    ($kind:ty: $($name:ident),*) => {{
        fn check<T: $(crate::traits::$name +)*>() {}
        check::<$kind>();
    }};
}

mod by_hand;

#[rustfmt::skip]
mod crates {
    mod handshake_fiber;
    mod hsm_certs;
    mod hsm_engine;
    mod hsm_kms_records;
    mod hsm_loadtest;
    mod hsm_pkcs11_core;
    mod hsm_proxy;
    mod hsm_store_link;
    mod keycore_audit;
    mod keycore_backup;
    mod keycore_client;
    mod keycore_engine;
    mod keycore_evp;
    mod keycore_files;
    mod keycore_link;
    mod keycore_manual;
    mod keycore_secmem;
    mod keycore_service;
    mod keycore_store;
    mod keycore_wire;
    mod tcp_send_queue;
}

mod traits {
    pub(crate) use std::clone::Clone;
    pub(crate) use std::cmp::{Eq, Ord, PartialEq};
    pub(crate) use std::default::Default;
    pub(crate) use std::error::Error;
    pub(crate) use std::fmt::{Debug, Display};
    pub(crate) use std::hash::Hash;
    pub(crate) use std::marker::Copy;
    pub(crate) use std::str::FromStr;
}

/// A value of any type, for code that is never run.
fn any<T>() -> T {
    unreachable!("consumers are compiled, but never run")
}
